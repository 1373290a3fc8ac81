//! Errors and data between Rust and Python.
//!
//! Nothing here runs Python code, which could release the GIL. A daemon thread that tries to get it
//! back while Python exits is ended on the spot, and with Rust on its stack, the process aborts.

use std::borrow::Cow;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use grapevine_cluster::support::{BYTES_KEY, Item, Items, hide_keys, read_items};
use grapevine_cluster::{Change, Entry, TopicMessage, Value};
use grapevine_service::ActError;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{IntoPyDict, PyBytes, PyDict, PyList, PyString, PyTuple};
use pyo3::{IntoPyObjectExt, intern};
use serde::Serialize;

use crate::collector::paused;

pub(crate) type Result<T> = std::result::Result<T, Problem>;

/// The Python objects that the conversions use.
pub(crate) struct Imports {
    error: Py<PyAny>,
    entry: Py<PyAny>,
    message: Py<PyAny>,
    new_tuple: Py<PyAny>,
    /// The C function behind `json.loads`, without and with a hook for bytes.
    scan: Py<PyAny>,
    scan_with_bytes: Py<PyAny>,
}

impl Imports {
    /// The first call does run Python code, so make it before a node starts.
    pub(crate) fn get(py: Python<'_>) -> PyResult<&Imports> {
        static IMPORTS: PyOnceLock<Imports> = PyOnceLock::new();
        IMPORTS.get_or_try_init(py, || {
            let types = py.import("grapevine._types")?;
            let decoder = py.import("json")?.getattr("JSONDecoder")?;
            let hook = [("object_hook", wrap_pyfunction!(untagged, py)?)].into_py_dict(py)?;
            Ok(Imports {
                error: types.getattr("Error")?.unbind(),
                entry: types.getattr("Entry")?.unbind(),
                message: types.getattr("Message")?.unbind(),
                new_tuple: py.get_type::<PyTuple>().getattr("__new__")?.unbind(),
                scan: decoder.call0()?.getattr("scan_once")?.unbind(),
                scan_with_bytes: decoder.call((), Some(&hook))?.getattr("scan_once")?.unbind(),
            })
        })
    }
}

/// Becomes a `grapevine.Error`. Library threads can create it without the interpreter.
#[derive(Clone)]
pub(crate) struct Problem {
    code: String,
    text: String,
    details: Option<String>,
    not_run: bool,
}

impl Problem {
    pub(crate) fn new(code: &str, text: impl ToString) -> Problem {
        Problem {
            code: code.to_owned(),
            text: hide_keys(&text.to_string()),
            details: None,
            not_run: false,
        }
    }

    pub(crate) fn not_run(self) -> Problem {
        Problem { not_run: true, ..self }
    }

    /// Does what `reported` does in `_types.py`.
    fn into_error(self, py: Python<'_>) -> PyResult<Bound<'_, PyAny>> {
        let Problem { code, text, details, not_run } = self;
        let details = details.and_then(|it| loads(py, &it).ok());
        let class = Imports::get(py)?.error.bind(py);
        let error = class.call_method1("__new__", (class, &code, &text, &details))?;
        error.setattr("code", code)?;
        error.setattr("text", text)?;
        error.setattr("details", details)?;
        error.setattr("not_run", not_run)?;
        error.setattr("_is_reported", true)?;
        Ok(error)
    }
}

impl From<grapevine_cluster::Error> for Problem {
    fn from(error: grapevine_cluster::Error) -> Problem {
        let advice =
            if let grapevine_cluster::Error::Forked = error { ", or use `attach`" } else { "" };
        let problem = Problem::new(error.code(), format!("{error}{advice}"));
        if let grapevine_cluster::Error::Stopped = error { problem.not_run() } else { problem }
    }
}

impl From<ActError> for Problem {
    fn from(error: ActError) -> Problem {
        let (details, not_run) = (error.details().map(ToString::to_string), error.is_not_run());
        // The same text as from an agent, which doesn't repeat the code.
        let text = match &error {
            ActError::Failed(failure) => failure.message().to_owned(),
            other => other.to_string(),
        };
        Problem { details, not_run, ..Problem::new(error.code(), text) }
    }
}

impl From<serde_json::Error> for Problem {
    fn from(error: serde_json::Error) -> Problem {
        Problem::new("bad_request", error)
    }
}

impl From<std::io::Error> for Problem {
    fn from(error: std::io::Error) -> Problem {
        let text = format!("cannot create a descriptor or a thread: {error}");
        Problem::new("resources", text).not_run()
    }
}

impl From<Problem> for PyErr {
    fn from(problem: Problem) -> PyErr {
        Python::attach(|py| match paused(py, || problem.into_error(py)) {
            Ok(error) => PyErr::from_value(error.into_bound(py)),
            Err(error) => error,
        })
    }
}

/// Parses JSON that is known to be well-formed.
pub(crate) fn loads(py: Python<'_>, json: &str) -> PyResult<Py<PyAny>> {
    let imports = Imports::get(py)?;
    // An escape can hide the key.
    let may_have_bytes = json.contains(BYTES_KEY) || json.contains("\\u00");
    let scan = if may_have_bytes { &imports.scan_with_bytes } else { &imports.scan };
    paused(py, || scan.bind(py).call1((json, 0))?.get_item(0))
}

/// Returns the bytes that `form` stands for, or else `form` itself.
#[pyfunction]
pub(crate) fn untagged(form: Bound<'_, PyDict>) -> PyResult<Bound<'_, PyAny>> {
    if form.len() == 1
        && let Some(item) = form.get_item(intern!(form.py(), BYTES_KEY))?
        && let Ok(text) = item.cast::<PyString>()
        && let Ok(utf8) = text.encode_utf8()
        && let Some(content) = bytes_of_base64(utf8.as_bytes())
    {
        return Ok(PyBytes::new(form.py(), &content).into_any());
    }
    Ok(form.into_any())
}

/// Decodes standard, padded Base64 on one line.
pub(crate) fn bytes_of_base64(text: &[u8]) -> Option<Vec<u8>> {
    STANDARD.decode(text).ok()
}

/// Converts `data` to dicts and lists, following its serde representation.
pub(crate) fn plain(py: Python<'_>, data: &impl Serialize) -> PyResult<Py<PyAny>> {
    loads(py, &serde_json::to_string(data).map_err(Problem::from)?)
}

/// Like [`plain`], for data that may have a field `value`, which doesn't go through JSON.
pub(crate) fn plain_with_value<T: Serialize>(
    py: Python<'_>,
    mut data: T,
    field: impl FnOnce(&mut T) -> Option<&mut Value>,
) -> PyResult<Py<PyAny>> {
    let null = || Value::from_msgpack([rmp::Marker::Null.to_u8()]);
    let taken = field(&mut data).map(|field| std::mem::replace(field, null()));
    paused(py, || {
        let form = plain(py, &data)?;
        if let Some(taken) = taken {
            form.bind(py).set_item(intern!(py, "value"), value(py, &taken)?)?;
        }
        Ok(form)
    })
}

fn value<'py>(py: Python<'py>, value: &Value) -> PyResult<Bound<'py, PyAny>> {
    read_items(value, |mut items| Reading { py, keys: Vec::new() }.next(&mut items))
}

/// Turns a value into what Python would make of its JSON.
struct Reading<'a, 'py> {
    py: Python<'py>,
    /// The latest key at each position of a map. Records repeat their keys, and a string that is
    /// used again needs no memory and no hashing.
    keys: Vec<(Cow<'a, str>, Bound<'py, PyString>)>,
}

impl<'a, 'py> Reading<'a, 'py> {
    fn next(&mut self, items: &mut Items<'a>) -> PyResult<Bound<'py, PyAny>> {
        let py = self.py;
        match items.read() {
            Item::Bool(truth) => truth.into_bound_py_any(py),
            Item::Signed(number) => number.into_bound_py_any(py),
            Item::Unsigned(number) => number.into_bound_py_any(py),
            Item::Single(number) if number.is_finite() => widened(number).into_bound_py_any(py),
            Item::Double(number) if number.is_finite() => number.into_bound_py_any(py),
            Item::Null | Item::Single(_) | Item::Double(_) => Ok(py.None().into_bound(py)),
            Item::Text(text) => text.into_bound_py_any(py),
            Item::Bytes(bytes) => Ok(PyBytes::new(py, bytes).into_any()),
            Item::List(len) => {
                let list = PyList::empty(py);
                for _ in 0..len {
                    list.append(self.next(items)?)?;
                }
                Ok(list.into_any())
            }
            Item::Map(len) => {
                let dict = PyDict::new(py);
                for position in 0..len as usize {
                    let key = self.key(position, items.read_key());
                    dict.set_item(key, self.next(items)?)?;
                }
                untagged(dict)
            }
        }
    }

    fn key(&mut self, position: usize, text: Cow<'a, str>) -> Bound<'py, PyString> {
        let latest = self.keys.get_mut(position);
        if let Some((known, key)) = &latest
            && *known == text
        {
            return key.clone();
        }
        let key = PyString::new(self.py, &text);
        match latest {
            Some(latest) => *latest = (text, key.clone()),
            None => self.keys.push((text, key.clone())),
        }
        key
    }
}

/// A fraction keeps its shortest digits, because 0.7 would otherwise read as 0.699999988079071.
fn widened(number: f32) -> f64 {
    let exact = f64::from(number);
    if number.fract() == 0.0 { exact } else { number.to_string().parse().unwrap_or(exact) }
}

/// Creates a `grapevine.Entry`.
pub(crate) fn entry(py: Python<'_>, entry: &Entry) -> PyResult<Py<PyAny>> {
    let imports = Imports::get(py)?;
    let peer = entry.peer.to_string();
    let name = entry.name.to_string();
    let ttl = entry.ttl.map(|ttl| ttl.as_secs_f64());
    paused(py, || {
        let fields = (peer, &*entry.key, value(py, &entry.value)?, entry.version, ttl, name);
        imports.new_tuple.call1(py, (&imports.entry, fields))
    })
}

/// Creates what a `grapevine.Watch` yields.
pub(crate) fn change(py: Python<'_>, change: &Change) -> PyResult<Py<PyAny>> {
    let kind = match change {
        Change::Added(_) => intern!(py, "added"),
        Change::Updated(_) => intern!(py, "updated"),
        Change::Removed(_) => intern!(py, "removed"),
    };
    paused(py, || Ok((kind, entry(py, change.entry())?)))
}

/// Creates a `grapevine.Message`.
pub(crate) fn message(py: Python<'_>, message: &TopicMessage) -> PyResult<Py<PyAny>> {
    let imports = Imports::get(py)?;
    let peer = message.peer.to_string();
    let name = message.name.to_string();
    paused(py, || {
        let fields = (&*message.topic, peer, name, value(py, &message.value)?);
        imports.new_tuple.call1(py, (&imports.message, fields))
    })
}

/// Creates a list of what `convert` makes of each item.
pub(crate) fn list<T>(
    py: Python<'_>,
    items: impl IntoIterator<Item = T>,
    convert: impl Fn(Python<'_>, T) -> PyResult<Py<PyAny>>,
) -> PyResult<Py<PyAny>> {
    paused(py, || items.into_iter().map(|item| convert(py, item)).collect::<PyResult<Vec<_>>>())
}
