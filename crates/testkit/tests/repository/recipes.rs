//! CI runs the files in `examples/recipes` and `examples/tokio`, so the docs have to show exactly
//! those.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

include!("../../../../examples/recipes/cache.rs");

#[test]
fn docs_show_the_recipes_that_are_tested() {
    let root = Path::new(crate::ROOT);
    let pages = ["docs/guide/DISCOVERY.md", "docs/guide/RECIPES.md"];
    let docs = pages.map(|page| fs::read_to_string(root.join(page)).unwrap()).concat();
    for entry in fs::read_dir(root.join("examples/recipes")).unwrap() {
        let path = entry.unwrap().path();
        let text = fs::read_to_string(&path).unwrap();
        assert!(docs.contains(&text), "the guide differs from {}", path.display());
    }
}

#[test]
fn docs_show_the_tokio_program_that_is_tested() {
    let root = Path::new(crate::ROOT);
    let docs = fs::read_to_string(root.join("docs/guide/RECIPES.md")).unwrap();
    let program = fs::read_to_string(root.join("examples/tokio/src/main.rs")).unwrap();
    let code = &program[program.find("use std").unwrap()..];
    assert!(docs.contains(code), "docs/guide/RECIPES.md differs from examples/tokio");
}

#[test]
fn cache_follows_invalidations_after_one_that_is_not_a_string() {
    let node = Node::builder().start().unwrap();
    let cache = Arc::new(Mutex::new(HashMap::new()));
    let follower = thread::spawn({
        let node = node.clone();
        let cache = cache.clone();
        move || follow(&node, &cache)
    });
    // Keep publishing, because the follower may not have subscribed yet.
    let is_dropped_by = |key: &str, publish: &dyn Fn() -> Result<(), Error>| {
        cache.lock().unwrap().insert(key.to_owned(), Vec::new());
        let deadline = Instant::now() + Duration::from_secs(30);
        while cache.lock().unwrap().contains_key(key) {
            assert!(Instant::now() < deadline, "{key} is still cached");
            publish().unwrap();
            thread::sleep(Duration::from_millis(10));
        }
    };
    is_dropped_by("42", &|| Topic::new(&node, "invalidations")?.publish(&42));
    is_dropped_by("user-7", &|| invalidate(&node, "user-7"));
    node.stop();
    follower.join().unwrap().unwrap();
}
