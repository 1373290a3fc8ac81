//! A call's memory follows its bytes, and a new pattern costs the same however many there are.

use allocation_counter::measure;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use crate::handle::Service;
use crate::json;
use crate::message::{IntoMessage, message};

const ITEMS: usize = 20_000;
/// A few buffers double in size as they fill.
const MAX_ALLOCATIONS: u64 = 250;

fn joined(item: impl Fn(usize) -> String) -> String {
    Vec::from_iter((0..ITEMS).map(item)).join(",")
}

fn shapes() -> Vec<String> {
    let items = ["[]", "[[0]]", r#"{"a":{"":0}}"#, "0.1", "0.30000000000000004", "1e-7", r#""\n""#];
    let mut shapes = Vec::from_iter(items.map(|it| format!("[{}]", joined(|_| it.to_owned()))));
    shapes.push(format!("{{{}}}", joined(|n| format!(r#""{n}":0"#))));
    shapes.push(format!("{{{}}}", joined(|n| format!("\"\\u00e4{n}\" :\n0"))));
    let mut shapes = Vec::from_iter(shapes.iter().map(|it| format!(r#"{{"rows":{it}}}"#)));
    shapes.push(format!("{{{}}}", joined(|n| format!(r#""key-{n:08}":true"#))));
    shapes
}

#[track_caller]
fn assert_follows_bytes(text: &str, work: impl FnOnce()) {
    let used = measure(work);
    assert!(used.count_total < MAX_ALLOCATIONS, "{text:.40}: {used:?}");
    assert!(used.bytes_max < 10 * text.len() as u64, "{text:.40}: {used:?}");
}

#[test]
fn no_part_of_a_call_becomes_a_tree() {
    let service = Service::builder().start().unwrap();
    service.add("cmd:echo", |message: Box<RawValue>| Ok(message)).unwrap();
    let send = |message| drop(service.act::<Box<RawValue>>(message).unwrap());
    send(message("cmd:echo", None).unwrap());
    for text in shapes() {
        assert_follows_bytes(&text, || json::check_exact(&text).unwrap());
        assert_follows_bytes(&text, || send(message("cmd:echo", Some(&text)).unwrap()));
        let typed: Value = serde_json::from_str(&text).unwrap();
        assert_follows_bytes(&text, || send(("cmd:echo", &typed).into_message().unwrap()));
        for key in ["whole", "custom$", "default$"] {
            let pattern = format!(r#"{{"cmd":"echo","{key}":{text}}}"#);
            assert_follows_bytes(&text, || send(message(&pattern, None).unwrap()));
        }
    }
}

#[test]
fn relaxed_json_does_not_become_a_tree() {
    let text = format!("rows:[{}]", joined(|_| "{a:[[1]]}".to_owned()));
    let used = measure(|| drop(message(&text, None).unwrap()));
    assert!(used.bytes_max < 10 * text.len() as u64, "{used:?}");
}

#[test]
fn refusing_data_builds_no_tree() {
    let rows = joined(|_| "[[0]]".to_owned());
    let keys = Vec::from_iter((0..100_000).map(|n| format!(r#""{n}":0"#))).join(",");
    for text in [
        format!("[{rows}]"),
        format!(r#"{{"a":[{rows}],}}"#),
        format!(r#"{{"a":[{rows}],"a":0}}"#),
        format!(r#"{{"a":[{rows},1e999]}}"#),
        format!(r#"{{"a":[{rows},"\ud800"]}}"#),
        format!("{{{keys}}}"),
    ] {
        assert_follows_bytes(&text, || drop(message("a:1", Some(&text)).unwrap_err()));
    }
}

#[test]
fn a_change_to_one_pattern_does_not_format_the_others() {
    for builder in [Service::builder(), Service::builder().pin("role:api")] {
        let service = builder.listen("127.0.0.1:0").start().unwrap();
        let pattern = |n| format!("role:api,cmd:c{n}");
        let add = |n| service.add(pattern(n), |_: Value| Ok(json!({}))).unwrap();
        for n in 0..500 {
            add(n);
        }
        let adding = measure(|| add(500));
        let removing = measure(|| assert!(service.remove(pattern(7)).unwrap()));
        assert!(adding.count_total < MAX_ALLOCATIONS, "{adding:?}");
        assert!(removing.count_total < MAX_ALLOCATIONS, "{removing:?}");
    }
}
