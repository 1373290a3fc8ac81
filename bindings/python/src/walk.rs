//! Writes Python objects as MessagePack or JSON, and refuses what wouldn't come back equal.
//!
//! Only the exact built-in types are read here, because any other object may run Python code, which
//! must not happen with Rust on the stack (see `convert.rs`). So the walk pauses at such an object,
//! and `_values.py` resumes it with a replacement.

use grapevine_cluster::Value;
use grapevine_cluster::support::{
    BYTES_KEY, HAS_RESERVED_KEY, INTEGER_TOO_LARGE, MAX_VALUE_BYTES, RESERVED_KEY,
};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::sync::critical_section::with_critical_section;
use pyo3::types::{PyBool, PyBytes, PyDict, PyFloat, PyInt, PyList, PyString, PyTuple};

use crate::collector::paused;
use crate::convert::{Problem, bytes_of_base64};
use crate::output::{Container, Json, MessagePack, Output};

/// No call or value can be nested this deeply.
const MAX_DEPTH: usize = 128;
/// How often an object may be among the open containers. Once is not enough, because an encoder may
/// end a cycle by returning a reference for an object that it has seen.
const MAX_LAPS: usize = 2;
/// The library checks the nesting of a value that is deeper than this. Its limit is higher.
const SHALLOW: usize = 32;
/// A value of up to this size is written whatever the limit, so that the error has its exact size.
const ALWAYS_WRITTEN_BYTES: usize = 1 << 20;

const TOO_DEEP: &str = "the value is nested too deeply, or contains itself; flatten it";
const NOT_FINITE: &str = "NaN and infinity are not supported; use None or a string instead";
const LONE_SURROGATE: &str =
    "a string contains a lone surrogate, which isn't valid Unicode; use bytes";
const LOOKS_LIKE_BYTES: &str =
    "a dict with only the key `$bytes` would be read as bytes; pass bytes, or rename the key";

/// A value that is ready for an embedded node.
#[pyclass(frozen, module = "grapevine._native")]
pub(crate) struct Packed(pub(crate) Value);

/// One object on its way to becoming bytes.
#[pyclass(module = "grapevine._native")]
pub(crate) struct Walk {
    format: Format,
    progress: Progress,
}

enum Format {
    MessagePack(MessagePack),
    Json(Json),
}

struct Progress {
    /// Whether a tuple counts as a list.
    is_call: bool,
    /// What is left to write, with the next step last. It holds a container's items from the moment
    /// that the container is opened, so changing the container during a pause does no harm.
    steps: Vec<Step>,
    /// Where the next replacement goes.
    paused_at: Place,
    foreign: Option<Py<PyAny>>,
    /// The application's object that the next item replaces.
    replaced: Option<Py<PyAny>>,
    /// The application's object for each open container. Going round a cycle until `MAX_DEPTH`
    /// would take that many times the memory.
    ancestors: Vec<Py<PyAny>>,
    deepest: usize,
    /// The MessagePack is at least this long.
    bytes: usize,
    limit: Option<usize>,
}

enum Step {
    Item(Py<PyAny>, Place),
    Key(Py<PyString>),
    Close(Container),
}

#[derive(Clone, Copy, Default)]
struct Place {
    /// The number of containers and conversions around it.
    depth: usize,
    /// Whether Base64 in this place would make its dict look like bytes.
    is_tagged: bool,
}

#[pymethods]
impl Walk {
    /// Writes a `Packed` value for a node with this `limits.value_bytes`.
    #[staticmethod]
    fn packed(limit: usize) -> Walk {
        Walk::new(Format::MessagePack(MessagePack::default()), false, Some(limit))
    }

    /// Writes a value as JSON, for a node whose limit we don't know.
    #[staticmethod]
    fn value() -> Walk {
        Walk::new(Format::Json(Json::default()), false, Some(MAX_VALUE_BYTES))
    }

    /// Writes a part of a call as JSON.
    #[staticmethod]
    fn call() -> Walk {
        Walk::new(Format::Json(Json::default()), true, None)
    }

    /// Starts with `object`, or goes on with it in place of the foreign one. Returns the result, or
    /// `None` at the next foreign object. An encoder's result counts as one level deeper.
    fn resume(&mut self, object: Bound<'_, PyAny>, is_from_encoder: bool) -> PyResult<Py<PyAny>> {
        let py = object.py();
        let mut place = self.progress.paused_at;
        if is_from_encoder {
            place.depth += 1;
        }
        self.progress.steps.push(Step::Item(object.unbind(), place));
        paused(py, || self.run(py))
    }

    /// Takes the object that the walk has paused at.
    fn foreign(&mut self) -> Option<Py<PyAny>> {
        self.progress.foreign.take()
    }
}

impl Walk {
    fn run(&mut self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        let Walk { format, progress } = self;
        match format {
            Format::MessagePack(output) => progress.advance(py, output)?,
            Format::Json(output) => progress.advance(py, output)?,
        }
        if progress.foreign.is_some() {
            return Ok(None);
        }
        Ok(Some(match format {
            Format::MessagePack(output) => {
                let value = Value::from_msgpack(output.as_bytes());
                if progress.deepest > SHALLOW {
                    Value::encode(&value).map_err(Problem::from)?;
                }
                Py::new(py, Packed(value))?.into_any()
            }
            Format::Json(output) => {
                PyString::from_bytes(py, output.as_bytes())?.into_any().unbind()
            }
        }))
    }

    fn new(format: Format, is_call: bool, limit: Option<usize>) -> Walk {
        let progress = Progress {
            is_call,
            steps: Vec::new(),
            paused_at: Place::default(),
            foreign: None,
            replaced: None,
            ancestors: Vec::new(),
            deepest: 0,
            bytes: 0,
            limit,
        };
        Walk { format, progress }
    }
}

impl Progress {
    /// Writes until the end, or until an object is foreign.
    fn advance(&mut self, py: Python<'_>, output: &mut impl Output) -> PyResult<()> {
        while let Some(step) = self.steps.pop() {
            match step {
                Step::Key(key) => {
                    let key = self.utf8(&key.into_bound(py))?;
                    // The library refuses it in a call, with the call's own error code.
                    if !self.is_call && key.as_bytes() == RESERVED_KEY.as_bytes() {
                        return Err(PyValueError::new_err(HAS_RESERVED_KEY));
                    }
                    output.key(text_of(&key)?)?;
                }
                Step::Close(container) => {
                    self.ancestors.pop();
                    output.close(container);
                }
                Step::Item(object, place) => {
                    if let Some(foreign) = self.write(object.into_bound(py), place, output)? {
                        self.replaced.get_or_insert_with(|| foreign.clone().unbind());
                        self.foreign = Some(foreign.unbind());
                        self.paused_at = place;
                        break;
                    }
                    self.replaced = None;
                }
            }
        }
        Ok(())
    }

    /// Writes a scalar or opens a container. Gives the object back if it is foreign.
    fn write<'py>(
        &mut self,
        object: Bound<'py, PyAny>,
        place: Place,
        output: &mut impl Output,
    ) -> PyResult<Option<Bound<'py, PyAny>>> {
        if place.depth > MAX_DEPTH {
            return Err(PyValueError::new_err(TOO_DEEP));
        }
        self.deepest = self.deepest.max(place.depth);
        if let Some(text) = exactly::<PyString>(&object) {
            let utf8 = self.utf8(text)?;
            if place.is_tagged && bytes_of_base64(utf8.as_bytes()).is_some() {
                return Err(PyValueError::new_err(LOOKS_LIKE_BYTES));
            }
            output.text(text_of(&utf8)?)?;
        } else if object.is_exact_instance_of::<PyInt>() {
            if let Ok(number) = object.extract() {
                output.signed(number)?;
            } else {
                let too_large = |_| PyValueError::new_err(INTEGER_TOO_LARGE);
                output.unsigned(object.extract().map_err(too_large)?)?;
            }
        } else if let Some(number) = exactly::<PyFloat>(&object) {
            if !number.value().is_finite() {
                return Err(PyValueError::new_err(NOT_FINITE));
            }
            output.float(number.value())?;
        } else if let Some(dict) = exactly::<PyDict>(&object) {
            let Some(len) = with_critical_section(dict, || self.push_pairs(dict, place))? else {
                return Ok(Some(object));
            };
            self.enter(object)?;
            output.open(Container::Map, len)?;
        } else if let Some(list) = exactly::<PyList>(&object) {
            let len = with_critical_section(list, || self.push_items(list.iter(), place))?;
            self.enter(object)?;
            output.open(Container::List, len)?;
        } else if let Some(truth) = exactly::<PyBool>(&object) {
            output.boolean(truth.is_true())?;
        } else if object.is_none() {
            output.null()?;
        } else if let Some(bytes) = exactly::<PyBytes>(&object) {
            self.count(bytes.as_bytes().len())?;
            output.bytes(bytes.as_bytes())?;
        } else if let Some(tuple) = exactly::<PyTuple>(&object).filter(|_| self.is_call) {
            let len = self.push_items(tuple.iter(), place)?;
            self.enter(object)?;
            output.open(Container::List, len)?;
        } else {
            return Ok(Some(object));
        }
        Ok(None)
    }

    /// Notes that a container is open, unless that shows a cycle.
    fn enter(&mut self, container: Bound<'_, PyAny>) -> PyResult<()> {
        let original = self.replaced.take().unwrap_or_else(|| container.unbind());
        if self.ancestors.iter().filter(|it| it.is(&original)).count() >= MAX_LAPS {
            return Err(PyValueError::new_err(TOO_DEEP));
        }
        self.ancestors.push(original);
        Ok(())
    }

    /// Returns the number of items. Without the GIL, the container's own length may differ as soon
    /// as its critical section ends.
    fn push_items<'py>(
        &mut self,
        items: impl DoubleEndedIterator<Item = Bound<'py, PyAny>> + ExactSizeIterator,
        outer: Place,
    ) -> PyResult<usize> {
        self.count(items.len())?;
        let place = Place { depth: outer.depth + 1, is_tagged: false };
        self.steps.push(Step::Close(Container::List));
        let start = self.steps.len();
        self.steps.extend(items.rev().map(|item| Step::Item(item.unbind(), place)));
        Ok(self.steps.len() - start)
    }

    /// Returns the number of pairs. If a key is foreign, it returns `None` and changes nothing.
    fn push_pairs(&mut self, dict: &Bound<'_, PyDict>, outer: Place) -> PyResult<Option<usize>> {
        self.check_room(2 * dict.len())?;
        let start = self.steps.len();
        let place = Place { depth: outer.depth + 1, is_tagged: false };
        // Anything that could wait for another lock would suspend the critical section.
        for (key, item) in dict {
            let Ok(key) = key.cast_into_exact::<PyString>() else {
                self.steps.truncate(start);
                return Ok(None);
            };
            self.steps.push(Step::Key(key.unbind()));
            self.steps.push(Step::Item(item.unbind(), place));
        }
        if let [Step::Key(key), Step::Item(_, place)] = &mut self.steps[start..] {
            place.is_tagged = key.bind(dict.py()) == BYTES_KEY;
        }
        let len = (self.steps.len() - start) / 2;
        self.steps.push(Step::Close(Container::Map));
        self.steps[start..].reverse();
        self.count(2 * len)?;
        Ok(Some(len))
    }

    fn utf8<'py>(&mut self, text: &Bound<'py, PyString>) -> PyResult<Bound<'py, PyBytes>> {
        if self.limit.is_some() {
            self.count(text.len()?)?;
        }
        text.encode_utf8().map_err(|error| {
            let is_unicode = error.is_instance_of::<PyValueError>(text.py());
            if is_unicode { PyValueError::new_err(LONE_SURROGATE) } else { error }
        })
    }

    fn count(&mut self, bytes: usize) -> PyResult<()> {
        self.check_room(bytes)?;
        self.bytes = self.bytes.saturating_add(bytes);
        Ok(())
    }

    /// Refuses a value that is far too large, before the rest of it is copied. The node checks the
    /// exact limit.
    fn check_room(&self, more: usize) -> PyResult<()> {
        let bytes = self.bytes.saturating_add(more);
        let Some(limit) = self.limit.filter(|limit| bytes > ALWAYS_WRITTEN_BYTES.max(*limit))
        else {
            return Ok(());
        };
        let advice = if limit < MAX_VALUE_BYTES {
            format!("(the limit is {limit}); split it, or raise `limits.value_bytes` on every node")
        } else {
            format!("(no node accepts more than {limit}); split it")
        };
        let text = format!("the encoded value is at least {bytes} bytes long {advice}");
        Err(Problem::new("value_too_large", text).into())
    }
}

fn exactly<'a, 'py, T: pyo3::PyTypeInfo>(
    object: &'a Bound<'py, PyAny>,
) -> Option<&'a Bound<'py, T>> {
    // A failed cast builds an error, which takes longer than the test.
    if object.is_exact_instance_of::<T>() { object.cast_exact().ok() } else { None }
}

fn text_of<'a>(utf8: &'a Bound<'_, PyBytes>) -> PyResult<&'a str> {
    str::from_utf8(utf8.as_bytes()).map_err(|_| PyValueError::new_err(LONE_SURROGATE))
}
