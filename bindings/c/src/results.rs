//! Results. A list and its strings share one allocation, so a single call frees them.

use std::ffi::{c_char, c_void};
use std::mem::size_of;

use grapevine::Value;

use crate::boundary::Problem;
use crate::nul;

/// Copies strings into the block after the items. While the size of the block is measured, `next`
/// is NULL and nothing is written.
pub(crate) struct Texts {
    next: *mut u8,
    bytes: usize,
}

impl Texts {
    pub(crate) fn put(&mut self, text: &str) -> *const c_char {
        let text = nul::encode(text);
        let start = self.next;
        self.bytes += text.len() + 1;
        if !start.is_null() {
            // SAFETY: the block has room for all texts that were measured, and the same ones follow
            // in the same order.
            unsafe {
                start.copy_from_nonoverlapping(text.as_ptr(), text.len());
                start.add(text.len()).write(0);
                self.next = start.add(text.len() + 1);
            }
        }
        start.cast()
    }

    /// The text of a value, and the value as JSON.
    pub(crate) fn put_value(&mut self, value: &Value) -> [*const c_char; 2] {
        let json = value.to_string();
        [self.put(value.as_str().unwrap_or(&json)), self.put(&json)]
    }
}

/// Returns a list that ends with a zeroed item. `convert` has to put the same strings each time.
pub(crate) fn list<I, T: Copy>(
    items: &[I],
    convert: impl Fn(&I, &mut Texts) -> T,
) -> Result<*mut T, Problem> {
    let mut texts = Texts { next: std::ptr::null_mut(), bytes: 0 };
    for item in items {
        convert(item, &mut texts);
    }
    let texts_start = (items.len() + 1) * size_of::<T>();
    // SAFETY: `calloc` returns NULL, or a block of this size that is aligned for every C type and
    // filled with zeros. The items fit in front of the strings.
    unsafe {
        let block = libc::calloc(1, texts_start + texts.bytes).cast::<T>();
        if block.is_null() {
            return Err(Problem::new("memory", "there is not enough memory for the result"));
        }
        let mut texts = Texts { next: block.cast::<u8>().add(texts_start), bytes: 0 };
        for (n, item) in items.iter().enumerate() {
            block.add(n).write(convert(item, &mut texts));
        }
        Ok(block)
    }
}

/// Returns a NUL-terminated string.
pub(crate) fn string(text: &str) -> Result<*mut c_char, Problem> {
    list(&nul::encode(text), |byte, _| *byte).map(<*mut u8>::cast)
}

/// Returns a string without quotes, or any other value as JSON.
pub(crate) fn value_text(value: &Value) -> Result<*mut c_char, Problem> {
    value.as_str().map_or_else(|| string(&value.to_string()), string)
}

/// Returns a single item.
pub(crate) fn one<I, T: Copy>(
    item: &I,
    convert: impl Fn(&I, &mut Texts) -> T,
) -> Result<*mut T, Problem> {
    list(std::slice::from_ref(item), convert)
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_free(result: *mut c_void) {
    // SAFETY: the block comes from `calloc`, or is NULL.
    unsafe { libc::free(result) };
}
