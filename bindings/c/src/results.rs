//! Results. A list and its strings share one allocation, so a single call frees them.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::ffi::{c_char, c_void};
use std::ptr::null;

use grapevine_cluster::Value;

use crate::boundary::Problem;
use crate::nul;

/// The strings of a result. Items are converted twice: first to collect their strings, and then,
/// once the strings are in their block, to point to them.
#[derive(Default)]
pub(crate) struct Texts {
    collected: Vec<u8>,
    /// Where the strings start that have yet to be pointed to.
    starts: VecDeque<usize>,
    /// The final place of `collected`.
    block: Option<*const u8>,
}

impl Texts {
    pub(crate) fn put(&mut self, text: &str) -> *const c_char {
        self.put_with(|| text.into())
    }

    pub(crate) fn put_optional(&mut self, text: Option<&str>) -> *const c_char {
        text.map_or(null(), |text| self.put(text))
    }

    /// The text of a value, and the value as JSON.
    pub(crate) fn put_value(&mut self, value: &Value) -> [*const c_char; 2] {
        let json = self.put_with(|| value.to_string().into());
        [value.as_str().map_or(json, |text| self.put(text)), json]
    }

    fn put_with<'a>(&mut self, text: impl FnOnce() -> Cow<'a, str>) -> *const c_char {
        if let Some(block) = self.block {
            return self.starts.pop_front().map_or(null(), |at| block.wrapping_add(at).cast());
        }
        self.starts.push_back(self.collected.len());
        self.collected.extend_from_slice(&nul::encode(&text()));
        self.collected.push(0);
        null()
    }
}

/// Returns a NULL-terminated array of pointers, so that callers don't depend on the size of `T`.
pub(crate) fn list<I, T: Copy>(
    items: &[I],
    convert: impl Fn(&I, &mut Texts) -> T,
) -> Result<*mut *mut T, Problem> {
    let (pointers, first) = allocate::<*mut T, I, T>(items.len() + 1, items, convert)?;
    for n in 0..items.len() {
        // SAFETY: the block has this many pointers and items.
        unsafe { pointers.add(n).write(first.add(n)) };
    }
    Ok(pointers)
}

/// Returns a struct that points to a single item.
pub(crate) fn wrapped<H: Copy, I, T: Copy>(
    item: &I,
    convert: impl Fn(&I, &mut Texts) -> T,
    wrap: impl FnOnce(*const T) -> H,
) -> Result<*mut H, Problem> {
    let (head, item) = allocate::<H, I, T>(1, std::slice::from_ref(item), convert)?;
    // SAFETY: the block starts with room for one `H`.
    unsafe { head.write(wrap(item)) };
    Ok(head)
}

/// Allocates a block with `heads` zeroed values of `H`, the items and their strings. Returns the
/// block and its first item. `convert` has to put the same strings each time.
fn allocate<H, I, T: Copy>(
    heads: usize,
    items: &[I],
    convert: impl Fn(&I, &mut Texts) -> T,
) -> Result<(*mut H, *mut T), Problem> {
    let mut texts = Texts::default();
    for item in items {
        convert(item, &mut texts);
    }
    let items_start = (heads * size_of::<H>()).next_multiple_of(align_of::<T>());
    let texts_start = items_start + items.len() * size_of::<T>();
    // SAFETY: `calloc` returns NULL, or a block of this size that is aligned for every C type and
    // filled with zeros. The items fit in front of the strings.
    unsafe {
        let block = libc::calloc(1, texts_start + texts.collected.len()).cast::<u8>();
        if block.is_null() {
            return Err(Problem::new("memory", "there is not enough memory for the result"));
        }
        let first = block.add(items_start).cast::<T>();
        let strings = block.add(texts_start);
        strings.copy_from_nonoverlapping(texts.collected.as_ptr(), texts.collected.len());
        texts.block = Some(strings);
        for (n, item) in items.iter().enumerate() {
            first.add(n).write(convert(item, &mut texts));
        }
        Ok((block.cast(), first))
    }
}

/// Returns a NUL-terminated string.
pub(crate) fn string(text: &str) -> Result<*mut c_char, Problem> {
    one(&text, |text, texts| _ = texts.put(text)).map(<*mut ()>::cast)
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
    allocate::<(), I, T>(0, std::slice::from_ref(item), convert).map(|(_, item)| item)
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_free(result: *mut c_void) {
    // SAFETY: the block comes from `calloc`, or is NULL.
    unsafe { libc::free(result) };
}
