//! Tests the pages that lie outside the packages that they describe.

/// Compiles the examples in the services guide.
#[cfg(doctest)]
#[doc = include_str!("../../docs/guide/SERVICES.md")]
struct Guide;

/// Compiles the examples in the rules for calls.
#[cfg(doctest)]
#[doc = include_str!("../../docs/reference/CALLS.md")]
struct Calls;

/// Compiles the example for an embedded node.
#[cfg(doctest)]
#[doc = include_str!("../../docs/operations/DEPLOYMENT.md")]
struct Deployment;

/// Compiles the example for clusters without agents. The Python package's tests run the others.
#[cfg(doctest)]
#[doc = include_str!("../../docs/operations/TROUBLESHOOTING.md")]
struct Troubleshooting;

/// Compiles the program in the README.
#[cfg(doctest)]
#[doc = include_str!("../../README.md")]
struct Readme;

/// Compiles the programs that readers are told to copy, in this package's edition.
#[cfg(doctest)]
#[doc = concat!("```no_run\n", include_str!("../../examples/tutorial.rs"), "```")]
#[doc = concat!("```no_run\n", include_str!("../../examples/jobs.rs"), "```")]
#[doc = concat!("```no_run\n", include_str!("../../examples/usage.rs"), "```")]
#[doc = concat!("```no_run\n", include_str!("../../crates/service/examples/cache.rs"), "```")]
struct Programs;

#[cfg(test)]
mod tests {
    use grapevine_embed::settings::{Setting, Settings};

    #[test]
    fn documentation_lists_every_setting() {
        let row = |setting: &Setting| {
            let Setting { name, form, help } = setting;
            let more = if setting.is_list() { "…" } else { "" };
            let default = Settings::default().value(name);
            format!("| `{name}` | {form}{more} | {} | {help} |\n", default.unwrap_or_default())
        };
        let table: String = Settings::all().map(row).collect();
        assert!(
            include_str!("../../docs/reference/SETTINGS.md").contains(&table),
            "it should have:\n{table}"
        );
    }
}
