//! The `route` command, which explains a call without making it.

use super::print;
use super::services::{failure, message_fields};
use crate::args::ClientArgs;
use crate::client::{Client, refused};
use crate::failure::Failure;
use crate::json_text::Object;
use crate::plain::{printable, spelled_out};

const MARKS: [&str; 4] = ["fallback", "vacant", "drained", "ejected"];

pub fn run(pattern: &str, data: Option<&str>, args: &ClientArgs) -> Result<(), Failure> {
    let (_, fields) = message_fields(pattern, data)?;
    let reply = Client::connect(args.agent.control.as_deref())?.exchange("route", &fields)?;
    let refusal = |error: &Object| {
        if error.get("code") == "invalid_message" { failure(error) } else { refused(error) }
    };
    print(args, reply, refusal, |reply| lines(reply).iter().map(|it| printable(it)).collect())
}

fn lines(reply: &Object) -> Vec<String> {
    let chosen = reply.object("chosen");
    let mut lines = vec![format!("The call {}.", fate(chosen.as_ref(), "goes", "fails"))];
    if let Some(chosen) = chosen.filter(has_providers) {
        lines.push(format!("  Providers: {}", providers(&chosen)));
        let fate = fate(reply.object("without").as_ref(), "would go", "would fail");
        lines.push(format!("  Without them, it {fate}."));
    }
    for other in reply.objects("others") {
        lines.push(String::new());
        lines.push(format!("It doesn't go to {}.", spelled_out(&text(&other, "pattern"))));
        lines.push(format!("  Providers: {}", providers(&other)));
        lines.push(format!("  Reason: {}", text(&other, "reason")));
    }
    lines
}

pub fn fate(choice: Option<&Object>, goes: &str, fails: &str) -> String {
    let Some(choice) = choice else { return format!("{fails}, because no action takes it") };
    let pattern = text(choice, "pattern");
    let pattern = spelled_out(&pattern);
    if !has_providers(choice) {
        format!("{fails}, because {pattern} is absent")
    } else if choice.get("as_fallback") == true {
        format!("{goes} to the fallback {pattern}")
    } else {
        format!("{goes} to {pattern}")
    }
}

pub fn has_providers(choice: &Object) -> bool {
    choice.items("providers").next().is_some()
}

pub fn providers(choice: &Object) -> String {
    let described = Vec::from_iter(choice.objects("providers").map(|provider| {
        let marks = Vec::from_iter(MARKS.into_iter().filter(|mark| provider.get(mark) == true));
        let name = text(&provider, "name");
        if marks.is_empty() { name } else { format!("{name} ({})", marks.join(", ")) }
    }));
    if described.is_empty() { "none".to_owned() } else { described.join(", ") }
}

fn text(object: &Object, field: &str) -> String {
    object.text(field).unwrap_or_default()
}
