//! Counts the steps of searches in tests, which check how the work grows without using a clock.

#[cfg(test)]
pub(crate) use measuring::{assert_scales, count};

#[cfg(not(test))]
pub(crate) fn count() {}

#[cfg(test)]
mod measuring {
    use std::cell::Cell;

    use crate::pattern::Pattern;

    /// Families of patterns that don't overlap, where `#` is a number and `|` separates patterns.
    const FAMILIES: &[&str] = &[
        "cmd:get,path:u#-x",
        "cmd:get,path:prefix-#-*",
        "cmd:get,path:*-#-suffix",
        "path:common-*-#",
        "path:#-*-common",
        "path:u?-#-*",
        "path:?-#-?",
        "path:*-#-?x",
        "path:ü-#-*|path:ü-#",
        "path:*-#-suffix|path:t#_suffix",
        "path:*-#-x|path:#-*-y",
        "path:p-#-*|path:q-*-#",
        "cmd:job#,path:*|cmd:get,path:u#-*",
        "a:*,b:x,c:*-#-suffix",
        "k#:1",
        "cmd:job#,k#:1",
        "a#:1,cmd:job#,role:api",
        "cmd:job#,k#:1|cmd:other#,k#:2",
    ];

    thread_local! {
        static STEPS: Cell<usize> = const { Cell::new(0) };
    }

    pub(crate) fn count() {
        STEPS.set(STEPS.get() + 1);
    }

    /// Checks that the steps per pattern don't even double with ten times as many patterns.
    pub(crate) fn assert_scales(run: impl Fn(&[Pattern])) {
        for family in FAMILIES {
            let [few, many] = [100, 1_000].map(|size| {
                let mut patterns = Vec::new();
                for number in 0..size {
                    let texts = family.replace('#', &(number * 7 % size).to_string());
                    patterns.extend(texts.split('|').map(|it| it.parse::<Pattern>().unwrap()));
                }
                STEPS.set(0);
                run(&patterns);
                STEPS.get() / patterns.len()
            });
            assert!(many < 2 * few, "{family}: from {few} to {many} steps per pattern");
        }
    }
}
