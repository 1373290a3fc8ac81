//! Keeps Python's garbage collector from running finalizers while Rust is on the stack.
//!
//! Up to Python 3.11, allocating any container or exception can start a collection, and with it the
//! application's code (see `convert.rs`). So everything that creates one does that inside
//! [`paused`]. Later versions only collect between bytecodes.

use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;

/// Functions of the module `gc`. The stable ABI of Python 3.9 has no equivalents.
struct Switch {
    is_enabled: Py<PyAny>,
    disable: Py<PyAny>,
    enable: Py<PyAny>,
}

static SWITCH: PyOnceLock<Switch> = PyOnceLock::new();

/// Call this while the module is imported, because it runs Python code.
pub(crate) fn prepare(py: Python<'_>) -> PyResult<()> {
    if py.version_info() < (3, 12) {
        let gc = py.import("gc")?;
        let switch = Switch {
            is_enabled: gc.getattr("isenabled")?.unbind(),
            disable: gc.getattr("disable")?.unbind(),
            enable: gc.getattr("enable")?.unbind(),
        };
        SWITCH.get_or_init(py, || switch);
    }
    Ok(())
}

/// Runs `create`, and converts its result or its error, without a collection. No other thread
/// notices the pause, as long as `create` keeps the GIL.
pub(crate) fn paused<'py, T: IntoPyObject<'py>>(
    py: Python<'py>,
    create: impl FnOnce() -> PyResult<T>,
) -> PyResult<Py<PyAny>> {
    let _resumed_on_drop = Pause::begin(py)?;
    create().and_then(|it| it.into_py_any(py)).map_err(|error| {
        // PyO3 would create the exception later, and `PyErr::value` releases the GIL for that.
        error.restore(py);
        PyErr::fetch(py)
    })
}

struct Pause<'py> {
    enable: &'py Bound<'py, PyAny>,
}

impl<'py> Pause<'py> {
    fn begin(py: Python<'py>) -> PyResult<Option<Pause<'py>>> {
        let Some(switch) = SWITCH.get(py) else { return Ok(None) };
        if !switch.is_enabled.call0(py)?.is_truthy(py)? {
            return Ok(None);
        }
        switch.disable.call0(py)?;
        Ok(Some(Pause { enable: switch.enable.bind(py) }))
    }
}

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        _ = self.enable.call0();
    }
}
