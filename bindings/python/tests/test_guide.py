import itertools
import re

from conftest import LOCAL, ROOT, until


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
