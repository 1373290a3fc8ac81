//! Struct update syntax for the library's `#[non_exhaustive]` structs.

/// Builds a struct from some fields and a base, as in `with!(Config { seeds, ..config() })`.
///
/// Outside of the library, Rust doesn't allow that syntax for `Config` and its parts.
#[macro_export]
macro_rules! with {
    ($type:ident { $($field:ident $(: $value:expr)?,)+ ..$base:expr }) => {{
        let mut built: $type = $base;
        $(built.$field = $crate::with!(@value $field $($value)?);)+
        built
    }};
    (@value $field:ident) => {
        $field
    };
    (@value $field:ident $value:expr) => {
        $value
    };
}
