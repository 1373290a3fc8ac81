//! `grapevine top` in a terminal.

mod ending;
mod showing;
mod table;
mod terminal;

use serde_json::json;
use terminal::Terminal;

use crate::harness::Agent;

/// Starts agents, and waits until the first one lists all others as alive.
fn cluster(size: usize) -> Vec<Agent> {
    let first = Agent::start(&[]);
    let others: Vec<Agent> = (1..size).map(|_| Agent::join(&first, &[])).collect();
    for other in &others {
        first.sees(&other.peer, json!({"state": "alive"}));
    }
    [first].into_iter().chain(others).collect()
}

/// A terminal in which `top` runs and shows this number of live members.
fn top(columns: u16, rows: u16, agent: &Agent, alive: usize) -> Terminal {
    let terminal = Terminal::open(columns, rows, agent);
    terminal.run("\"$G\" top --every 100ms");
    terminal.shows("top", |screen| screen[0].starts_with(&format!("grapevine  {alive} alive")));
    terminal
}
