"""The entry point of the `grapevine` CLI."""

# The `signal` module only adds enums to this, which take longer to import than most commands run.
import _signal as signal  # type: ignore[import-not-found]
import sys

from . import _native


def main() -> None:
    # Python's handler would only set a flag, which nothing reads while the CLI runs.
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    sys.exit(_native.main(["grapevine", *sys.argv[1:]]))


if __name__ == "__main__":
    main()
