//! Agents that can't list the host's addresses, as under systemd's `RestrictAddressFamilies`, or
//! that can bind another host's address.

use std::env;
use std::net::{IpAddr, UdpSocket};
use std::process::Command;

use grapevine_cluster::support::is_address_of_host;

use crate::harness::agent::agent_command_within;
use crate::harness::{Agent, Process, all_alive, skip_without};

/// Runs a command under a seccomp filter that fails `socket(AF_NETLINK, …)` with `EAFNOSUPPORT`.
const FILTER: &str = "
import ctypes, os, struct, sys
LOAD, IF_EQUAL, RETURN, ERRNO, ALLOW = 0x20, 0x15, 6, 0x50000, 0x7fff0000
NO_NEW_PRIVS, SECCOMP, AF_NETLINK, EAFNOSUPPORT = 38, 22, 16, 97
SOCKET = {'x86_64': 41, 'aarch64': 198}[os.uname().machine]
steps = [(LOAD, 0, 0, 0), (IF_EQUAL, 0, 3, SOCKET), (LOAD, 0, 0, 16), (IF_EQUAL, 0, 1, AF_NETLINK),
         (RETURN, 0, 0, ERRNO | EAFNOSUPPORT), (RETURN, 0, 0, ALLOW)]
code = ctypes.create_string_buffer(b''.join(struct.pack('HBBI', *step) for step in steps))
prctl = ctypes.CDLL(None).prctl
assert prctl(NO_NEW_PRIVS, 1, None, None, None) == 0
assert prctl(SECCOMP, 2, struct.pack('HP', len(steps), ctypes.addressof(code))) == 0
os.execvp(sys.argv[1], sys.argv[1:])
";
const SANDBOX: [&str; 3] = ["python3", "-c", FILTER];

#[test]
fn without_netlink_the_route_to_the_seed_settles_the_address() {
    if skip_without(&["python3", "-c", FILTER, "true"]) {
        return;
    }
    let seed = Agent::start(&[]);
    let args = ["--bind", "0.0.0.0:0", "--allow-plaintext", "--seed", &seed.peer];
    let on = |interface| [&args[..], &["--interface", interface]].concat();
    let routed = Agent::start_within(&SANDBOX, &args, |_| ());
    let in_subnet = Agent::start_within(&SANDBOX, &on("127.0.0.0/8"), |_| ());
    all_alive(&[&seed, &routed, &in_subnet]);

    for unsettled in [&args[..3], &on("lo")] {
        let ended = Process::start(&mut agent_command_within(&SANDBOX, unsettled)).end();
        assert!(format!("{ended:?}").contains("AF_NETLINK"), "{ended:?}");
    }
}

/// This runs itself again, in a network namespace that lets it bind any address.
#[test]
fn address_that_can_be_bound_may_still_be_another_hosts() {
    if env::var_os("IS_FLOATING").is_some() {
        let foreign = IpAddr::from([192, 0, 2, 9]);
        assert!(UdpSocket::bind((foreign, 0)).is_ok() && !is_address_of_host(foreign));
        return assert!(is_address_of_host([192, 0, 2, 1].into()));
    }
    let script = "ip link set lo up; ip address add 192.0.2.1/32 dev lo; \
                  echo 1 > /proc/sys/net/ipv4/ip_nonlocal_bind; IS_FLOATING=1 exec \"$@\"";
    let floating = ["unshare", "--net", "sh", "-ec", script, "sh"];
    if skip_without(&[&floating[..], &["true"]].concat()) {
        return;
    }
    let mut again = Command::new(floating[0]);
    again.args(&floating[1..]).arg(env::current_exe().unwrap()).arg("address_that_can_be_bound");
    let output = String::from_utf8(again.output().unwrap().stdout).unwrap();
    assert!(output.contains("ok. 1 passed"), "{output}");
}
