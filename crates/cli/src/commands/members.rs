//! The `members` command and its table. `grapevine members --help` explains the columns.

use std::time::Duration;

use super::{aligned, filter, heading, show, table_text};
use crate::args::MembersArgs;
use crate::failure::Failure;
use crate::json_text::Object;
use crate::plain::{self, printable};
use crate::table::{self, Cell};

const PATH: [&str; 4] = ["RTT", "MIN_RTT", "PATH", "MEASURED"];
const DIAGNOSTICS: [&str; 6] = ["PHI", "VERSION", "KEYS", "RECEIVED", "SENT", "SOFTWARE"];

/// Lists the members, this node first.
pub fn run(args: MembersArgs) -> Result<(), Failure> {
    let MembersArgs { filter, state, mut keys, wide, client } = args;
    for entry in &filter.entries {
        let (key, _) = filter::split(entry)?;
        if !keys.iter().any(|shown| shown == key) {
            keys.push(key.to_owned());
        }
    }
    let fields = [("filter", filter::to_json(&filter, &state)?.into()), ("keys", keys[..].into())];
    show(&client, "members", &fields, |reply| {
        let members = Vec::from_iter(reply.objects("members"));
        let columns = Columns {
            name: members.iter().any(has_name),
            zone: members.iter().any(|member| member.get("zone").is_string()),
            drain: members.iter().any(|member| member.has("drained")),
            diagnostics: wide,
            keys,
        };
        let mut rows = vec![columns.heading()];
        rows.extend(members.iter().map(|member| columns.row(member)));
        [aligned(&rows), orphaned_drains(reply)].concat()
    })
}

fn orphaned_drains(reply: &Object) -> Vec<String> {
    let row = |orphan: Object| {
        let name = printable(&orphan.text("name").unwrap_or_default());
        vec![Cell::left(format!("  {name}")), Cell::left(drain(&orphan))]
    };
    let rows = Vec::from_iter(reply.objects("orphaned_drains").map(row));
    if rows.is_empty() {
        return Vec::new();
    }
    let title =
        "These members are gone, but their names stay drained until `grapevine undrain NAME`:";
    [vec![String::new(), title.to_owned()], aligned(&rows)].concat()
}

/// Which optional columns to show.
struct Columns {
    name: bool,
    zone: bool,
    drain: bool,
    diagnostics: bool,
    keys: Vec<String>,
}

impl Columns {
    fn heading(&self) -> Vec<Cell> {
        let texts =
            [self.name.then_some("NAME"), Some("PEER"), self.zone.then_some("ZONE"), Some("STATE")];
        let texts: Vec<&str> = texts.into_iter().flatten().collect();
        let mut cells = heading(&texts, &["SINCE"]);
        if self.diagnostics {
            cells.extend(heading(&[], &PATH));
            cells.extend(heading(&[], &DIAGNOSTICS));
        }
        cells.extend(self.keys.iter().map(|key| Cell::left(printable(key)).styled(table::HEADING)));
        if self.drain {
            cells.extend(heading(&["DRAIN"], &[]));
        }
        cells
    }

    fn row(&self, member: &Object) -> Vec<Cell> {
        let text = |field: &str| member.text(field).unwrap_or_default();
        let mut cells = Vec::new();
        if self.name {
            cells.push(optional(member.json("name").filter(|_| has_name(member))));
        }
        let mark = if member.get("self") == true { " *" } else { "" };
        cells.push(Cell::left(format!("{}{mark}", text("peer"))));
        if self.zone {
            cells.push(optional(member.json("zone")));
        }
        let flag = ["suspected", "duplicate"].into_iter().find(|flag| member.get(flag) == true);
        let state = flag.map_or_else(|| text("state"), str::to_owned);
        cells.push(Cell::left(&state).styled(table::state_style(&state)));
        let since = Duration::from_millis(member.get("since_ms").as_u64().unwrap_or_default());
        // The widest values are `999 ms` and `59 min`. A fixed width keeps the columns from moving.
        cells.push(Cell::right(format!("{:>6}", plain::age(since))));
        if self.diagnostics {
            cells.extend(path(member));
            cells.extend(diagnostics(member).map(Cell::right));
        }
        let values = member.object("values").unwrap_or_default();
        cells.extend(self.keys.iter().map(|key| optional(values.json(key))));
        if self.drain {
            cells.push(Cell::left(member.object("drained").as_ref().map_or("-".into(), drain)));
        }
        cells
    }
}

fn drain(drained: &Object) -> String {
    let mut text = "drained".to_owned();
    if let Some(ttl) = drained.get("ttl_ms").as_u64() {
        text += &format!(" for another {}", plain::duration(Duration::from_millis(ttl)));
    }
    if let Some(note) = drained.text("note") {
        text += &format!(" ({})", printable(&note));
    }
    text
}

fn has_name(member: &Object) -> bool {
    member.get("name") != member.get("peer")
}

fn optional(value: Option<&str>) -> Cell {
    Cell::left(value.map_or("-".into(), table_text))
}

fn path(member: &Object) -> [Cell; PATH.len()] {
    if member.get("self") == true {
        return Default::default();
    }
    if member.get("indirect") == true {
        let state = Cell::right("indirect").styled(table::state_style("indirect"));
        return [Cell::right("-"), Cell::right("-"), state, Cell::right("-")];
    }
    let Some(path) = member.object("path") else {
        return ["-", "-", "unmeasured", "-"].map(Cell::right);
    };
    let time =
        |field: &str| Cell::right(format!("{:.1} ms", path.get(field).as_f64().unwrap_or(0.0)));
    let state = if path.get("congested") == true {
        Cell::right("congested").styled(table::state_style("congested"))
    } else {
        Cell::right("ok")
    };
    let age = plain::age(Duration::from_millis(path.get("age_ms").as_u64().unwrap_or_default()));
    [time("rtt_ms"), time("min_rtt_ms"), state, Cell::right(format!("{age} ago"))]
}

fn diagnostics(member: &Object) -> [String; DIAGNOSTICS.len()] {
    let number = |field: &str| member.get(field).as_u64().unwrap_or_default();
    let is_self = member.get("self") == true;
    let bytes = |field| if is_self { String::new() } else { plain::bytes(number(field)) };
    [
        member.get("phi").as_f64().map(plain::phi).unwrap_or_default(),
        number("version").to_string(),
        number("keys").to_string(),
        bytes("bytes_received"),
        bytes("bytes_sent"),
        printable(member.get("software").as_str().unwrap_or_default()),
    ]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn path_is_shown_or_called_unmeasured() {
        let texts = |member| path(&Object::from(member)).map(|cell| cell.text).join("|");
        let path = json!({"rtt_ms": 310.26, "min_rtt_ms": 0.2, "congested": true, "age_ms": 40});
        assert_eq!(texts(json!({"path": path})), "310.3 ms|0.2 ms|congested|40 ms ago");
        assert_eq!(texts(json!({})), "-|-|unmeasured|-");
        assert_eq!(texts(json!({"indirect": true})), "-|-|indirect|-");
    }
}
