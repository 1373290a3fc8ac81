//! The attribute that `grapevine-watchdog` exports. Attributes need a crate of their own.

use proc_macro::{Delimiter, Group, TokenStream, TokenTree};

/// The standard `#[test]`, with a watchdog as the function's first statement.
#[proc_macro_attribute]
pub fn test(_arguments: TokenStream, function: TokenStream) -> TokenStream {
    let mut signature = Vec::from_iter(function);
    let Some(TokenTree::Group(body)) = signature.pop() else {
        panic!("#[test] only applies to functions");
    };
    let mut statements = code("let _watchdog = ::grapevine_watchdog::start();");
    statements.extend(body.stream());
    let mut watched = Group::new(Delimiter::Brace, statements);
    watched.set_span(body.span());

    let mut test = code("#[::core::prelude::v1::test]");
    test.extend(signature);
    test.extend([TokenTree::Group(watched)]);
    test
}

fn code(text: &str) -> TokenStream {
    text.parse().expect("valid Rust")
}
