//! Parses the table of members by the positions of its columns.

use std::ops::Range;

/// The line of a member.
#[derive(Debug)]
pub struct Row {
    pub peer: String,
    pub state: String,
    pub since: String,
    pub phi: String,
    pub version: String,
    pub keys: String,
    pub received: String,
    pub sent: String,
}

const HEADING: [&str; 9] =
    ["PEER", "STATE", "SINCE", "PHI", "VERSION", "KEYS", "RECEIVED", "SENT", "SOFTWARE"];
/// The last column does not fit into 80 columns of text.
const ALWAYS: usize = 8;
/// The first two columns are aligned to the left, the others to the right.
const TEXTS: usize = 2;

/// Parses the members on a screen. A cell may be blank, such as the traffic of the agent's own
/// node. Returns `None` if a cell is not aligned with its heading, which happens while the screen
/// is being drawn.
pub fn rows(screen: &[String]) -> Option<Vec<Row>> {
    let heading = screen.iter().position(|line| line.starts_with(HEADING[0]))?;
    let columns = cells(&screen[heading]);
    let is_heading =
        columns.iter().map(|(_, text)| text.as_str()).eq(HEADING.into_iter().take(columns.len()));
    if !is_heading || columns.len() < ALWAYS {
        return None;
    }
    let table = screen[heading + 1..]
        .iter()
        .take_while(|line| !line.is_empty() && !line.contains("q ends"));
    table.map(|line| row(line, &columns)).collect()
}

fn row(line: &str, columns: &[(Range<usize>, String)]) -> Option<Row> {
    let mut texts: [String; HEADING.len()] = Default::default();
    for (place, text) in cells(line) {
        let is_under = |n: &usize| match *n {
            0..TEXTS => columns[*n].0.start == place.start,
            _ => columns[*n].0.end == place.end,
        };
        texts[(0..columns.len()).find(is_under)?] = text;
    }
    let [peer, state, since, phi, version, keys, received, sent, _] = texts;
    Some(Row { peer, state, since, phi, version, keys, received, sent })
}

/// Splits a line at double spaces, and returns the position of each part.
fn cells(line: &str) -> Vec<(Range<usize>, String)> {
    let chars: Vec<char> = line.chars().collect();
    let mut cells: Vec<(Range<usize>, String)> = Vec::new();
    for (at, c) in chars.iter().enumerate().filter(|(_, c)| **c != ' ') {
        match cells.last_mut() {
            Some((place, text)) if at <= place.end + 1 => {
                text.extend(&chars[place.end..=at]);
                place.end = at + 1;
            }
            _ => cells.push((at..at + 1, c.to_string())),
        }
    }
    cells
}
