import itertools
import os
import re
import subprocess

import pytest
from conftest import LOCAL, LONG, PROGRAM, ROOT, free_address, until

from grapevine import Node


def troubleshooting_code(heading, language):
    page = (ROOT / "docs/operations/TROUBLESHOOTING.md").read_text()
    return re.search(f"### {heading}.*?```{language}\n(.*?)```", page, re.S)[1]


def test_poller_takes_its_share_and_all_jobs_once_it_is_alone(program, other):
    guide = (ROOT / "bindings/python/README.md").read_text()
    source = re.search(r"## Dividing jobs.*?```python\n(.*?)```", guide, re.S)[1]
    other["role"] = "poller"
    poller = program(source, LOCAL, other.addr)

    def next_round():
        lines = itertools.takewhile(lambda line: line != "next round\n", poller.stdout)
        return [line.split()[1] for line in lines]

    until(next_round)
    jobs = [f"feed/{number}" for number in range(60)]
    until(lambda: next_round() == [job for job in jobs if not other.owners(job)[0].is_self])
    other.stop()
    until(lambda: next_round() == jobs)
    assert next_round() == jobs and poller.poll() is None


def test_view_in_python_tests_each_path(node, other, capsys):
    names = {}
    exec(troubleshooting_code("Ask the members", "python"), names)
    other.stop()
    names["print_view"](node)
    own, peer = capsys.readouterr().out.splitlines()
    assert own.startswith("subject alive indirect=False ping=0")
    assert re.fullmatch(r"other \w+ indirect=False ping=no_answer", peer)


@pytest.mark.skipif("PKG_CONFIG_PATH" not in os.environ, reason="needs the C library")
def test_view_in_c_lists_each_member(other, tmp_path):
    main = """
    int main(int count, char **words) {
        gv_node *node = gv_start((const char *[]){"seed", words[count - 1], NULL});
        gv_wait_joined(node, 30000);
        print_view(node);
        gv_close(node);
    }
    """
    (tmp_path / "view.c").write_text(troubleshooting_code("Ask the members", "c") + main)
    script = f"cc -Wall -Werror view.c $(pkg-config --cflags --libs grapevine); ./a.out {other.addr}"
    assert "other alive indirect=0 answers=" in run_script(script, tmp_path)


def test_visitor_lists_and_pings_embedded_members_and_leaves(tmp_path):
    run_script("grapevine keygen --output cluster.keys", tmp_path)
    with Node(cluster="shop", name="embedded", key_file=tmp_path / "cluster.keys") as node:
        pings = troubleshooting_code("When a path is blocked", "sh")
        script = troubleshooting_code("Visit with an agent", "sh")
        script = script.replace("0.0.0.0:9900", free_address()).replace("10.0.0.1:9000", node.addr)
        output = run_script(script.replace("grapevine leave", pings + "grapevine leave"), tmp_path)
        assert re.search(r"^embedded +\S+ +alive", output, re.M)
        assert [it.name for it in node.members(states=["left"])] == ["visitor"]


def run_script(script, folder):
    variables = {**os.environ, "PATH": f"{PROGRAM.parent}:{os.environ['PATH']}"}
    command = ["sh", "-ec", f"trap 'kill $! 2> /dev/null || true' EXIT\n{script}"]
    return subprocess.check_output(command, cwd=folder, env=variables, text=True, timeout=2 * LONG)
