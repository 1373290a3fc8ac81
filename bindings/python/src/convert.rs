//! Errors and data between Rust and Python.

use grapevine::support::hide_keys;
use grapevine::{Entry, Value};
use grapevine_service::ActError;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyString, PyTuple};
use serde::Serialize;

pub(crate) type Result<T> = std::result::Result<T, Problem>;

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
}

impl From<grapevine::Error> for Problem {
    fn from(error: grapevine::Error) -> Problem {
        Problem::new(error.code(), &error)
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
        Problem { not_run: true, ..Problem::new("resources", text) }
    }
}

impl From<Problem> for PyErr {
    fn from(Problem { code, text, details, not_run }: Problem) -> PyErr {
        static REPORTED: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
        Python::attach(|py| {
            let details = details.and_then(|it| loads(py, &it).ok());
            let reported = REPORTED.import(py, "grapevine._types", "reported");
            match reported.and_then(|create| create.call1((code, text, details, not_run))) {
                Ok(error) => PyErr::from_value(error),
                Err(error) => error,
            }
        })
    }
}

pub(crate) fn loads(py: Python<'_>, json: &str) -> PyResult<Py<PyAny>> {
    static LOADS: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
    Ok(LOADS.import(py, "grapevine._values", "loads")?.call1((json,))?.unbind())
}

/// Converts `data` to dicts and lists, following its serde representation.
pub(crate) fn plain(py: Python<'_>, data: &impl Serialize) -> PyResult<Py<PyAny>> {
    loads(py, &serde_json::to_string(data).map_err(Problem::from)?)
}

/// The same as [`plain`], but faster for strings and whole numbers.
fn value(py: Python<'_>, value: &Value) -> PyResult<Py<PyAny>> {
    if let Some(text) = value.as_str() {
        return Ok(PyString::new(py, text).into_any().unbind());
    }
    let json = value.to_string();
    match json.parse::<i64>() {
        Ok(number) => Ok(number.into_pyobject(py)?.into_any().unbind()),
        Err(_) => loads(py, &json),
    }
}

/// Creates a `grapevine.Entry` without running code in Python, which would triple the time.
pub(crate) fn entry(py: Python<'_>, entry: &Entry) -> PyResult<Py<PyAny>> {
    static CLASS: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
    static NEW: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
    let new =
        NEW.get_or_try_init(py, || py.get_type::<PyTuple>().getattr("__new__").map(Bound::unbind))?;
    let (peer, name) = (entry.peer.to_string(), entry.name.to_string());
    let ttl = entry.ttl.map(|ttl| ttl.as_secs_f64());
    let fields = (peer, &*entry.key, value(py, &entry.value)?, entry.version, ttl, name);
    new.call1(py, (CLASS.import(py, "grapevine._types", "Entry")?, fields))
}
