"""The native library under ``rocketmq-client-python``, found, checked and loaded.

The Python package is a thin layer over ``librocketmq``, which pip does not install: users
install Apache's rocketmq-client-cpp 2.2 or newer, or name the file. One library is loaded in
one process, once; whatever fails on the way is one clear error.

The functions of the native library that make a message, called without letting the GIL go.

``ctypes`` lets it go around each call of a ``CDLL``, and then waits for it again: behind all other
threads that send. A message takes a dozen such calls, none of which does more than copy text.

Native calls on a thread of their own: those of the main thread, and those that may hang.

Only the main thread runs Python's signal handlers, and it runs them between any two steps of
Python code. While it is in the native client the next such step is the queue selector. A handler
that raises (Ctrl-C, ``sys.exit`` on SIGTERM) would raise there, and the library would go on with
whatever lies on its stack. So the main thread never enters the native client to send.

What is used here is written in C and is either done or not done when a handler raises: with a
``Future`` or a ``Condition`` a lock could stay behind that nobody releases. The thread is there
from the start of a client on, because at the end of the interpreter no new one may be made.

How a process ends in which a native client was started.

When a process ends, the library's own destructors wait for its threads: for ever where a client
was not shut down, as none is safely, or where a child made by ``fork`` has ended before and
taken the library's wake-up call with it. So the destructors never run here. At the end of the
interpreter every live client is closed, within bounds, and then the C library is told to leave
with ``_exit`` and the exit status that the process has, before any destructor.

A service that consumes ends its ``main`` with ``leave_process`` instead, so that no native
thread delivers into an interpreter that is being taken down.
"""

import _thread
import atexit
import ctypes
import ctypes.util
import datetime as dt
import importlib
import importlib.metadata
import importlib.util
import logging
import os
import queue
import re
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Generic, NoReturn, Protocol, Self, TypeVar

import attrs

from pragmatic_ddd_rocketmq.errors import NativeLibraryError, RocketMqStartError

_logger = logging.getLogger(__name__)
AnswerT = TypeVar("AnswerT")

_Function = Callable[..., Any]


@attrs.frozen(kw_only=True, repr=False)
class MessageFunctions:
    """Functions of the C API (CMessage.h); a message is a pointer.

    Attributes:
        create: Takes a topic, and returns a message, which is to be destroyed.
        set_body: Takes a message, its content and the length of that.
        set_keys: Takes a message and text.
        set_tags: Takes a message and text.
        set_property: Takes a message, a name and a value.
        set_delay_level: Takes a message and a number.
        destroy: Takes a message.
    """

    create: _Function
    set_body: _Function
    set_keys: _Function
    set_tags: _Function
    set_property: _Function
    set_delay_level: _Function
    destroy: _Function

    @classmethod
    def of(cls, library: Any) -> Self:  # noqa: ANN401 - ctypes.CDLL
        """Return those of a loaded library."""
        pointer, text, number = ctypes.c_void_p, ctypes.c_char_p, ctypes.c_int

        def function(name: str, result: type, *arguments: type) -> _Function:
            return ctypes.PYFUNCTYPE(result, *arguments)((name, library))

        return cls(
            create=function("CreateMessage", pointer, text),
            set_body=function("SetByteMessageBody", number, pointer, text, number),
            set_keys=function("SetMessageKeys", number, pointer, text),
            set_tags=function("SetMessageTags", number, pointer, text),
            set_property=function("SetMessageProperty", number, pointer, text, text),
            set_delay_level=function("SetDelayTimeLevel", number, pointer, number),
            destroy=function("DestroyMessage", number, pointer),
        )


LIBRARY_VARIABLE = "PRAGMATIC_DDD_ROCKETMQ_LIBRARY"
LOG_FOLDER_VARIABLE = "ROCKETMQ_CLIENT_LOG_DIR"

_GRPC_CLIENT = "rocketmq-python-client"
_REMOTING_CLIENT = "rocketmq-client-python"
_LIBRARY_NAME = "rocketmq"
_LOAD_TIMEOUT_SECONDS = 60.0
_CONSUMER_SHUTDOWN_WORKS_SINCE = (2, 2, 0)
_VERSION_PATTERN = re.compile(r"VERSION:\s*(\d+)\.(\d+)\.(\d+)")
_ADVICE = (
    "install Apache's rocketmq-client-cpp 2.2 or newer so that the system's loader finds "
    f"librocketmq, or name the file in the setting rocketmq.library or in {LIBRARY_VARIABLE}"
)


class SendResult(ctypes.Structure):
    """What a broker answered, as the library lays it out (CSendResult.h)."""

    _fields_ = (
        ("send_status", ctypes.c_int),
        ("message_id", ctypes.c_char * 256),
        ("queue_offset", ctypes.c_longlong),
    )


# int select(int queues, CMessage* message, void* argument)
QueueSelector = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_int, ctypes.c_void_p, ctypes.c_void_p)

# int consume(CPushConsumer* consumer, CMessageExt* message)
MessageCallback = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_void_p)


@attrs.frozen(kw_only=True)
class NativeLibrary:
    """The loaded library.

    Attributes:
        functions: Its functions by the names of the C API, declared by the Python package.
        messages: Those of them that make a message.
        send_orderly: ``SendMessageOrderly``, which the Python package does not declare.
        register_orderly: ``RegisterMessageCallbackOrderly``, without its undefined result.
        version_text: What it says of itself.
        path: The file, as the loader was given it.
    """

    functions: Any  # ctypes.CDLL: an attribute for every function of the library
    messages: MessageFunctions
    send_orderly: Callable[..., int] = attrs.field(repr=False)
    register_orderly: Callable[..., None] = attrs.field(repr=False)
    version_text: str
    path: str

    @property
    def version(self) -> tuple[int, int, int] | None:
        """Its version; ``None`` where its text names none."""
        found = _VERSION_PATTERN.search(self.version_text)
        return (int(found[1]), int(found[2]), int(found[3])) if found else None

    @property
    def can_shut_down_consumers(self) -> bool:
        """Whether shutting a consumer down works: before 2.2.0 it ends the process (SIGSEGV)."""
        return self.version is not None and self.version >= _CONSUMER_SHUTDOWN_WORKS_SINCE

    def last_error(self) -> str:
        """Return what it says of the last failure in this thread."""
        text: bytes | None = self.functions.GetLatestErrorMessage()
        return (text or b"").decode(errors="replace")


_loaded: NativeLibrary | None = None  # one per process: the loader could not unload it
_loading = threading.Lock()


def load_native_library(path: Path | None = None, log_folder: Path | None = None) -> NativeLibrary:
    """Load the library, or return the one that this process has loaded before.

    Args:
        path: The file; else the one that ``PRAGMATIC_DDD_ROCKETMQ_LIBRARY`` names; else
            whatever the system's loader finds. Counts in the first call only.
        log_folder: Where the library writes its log files, made if needed; its own choice
            where ``None``. Counts in the first call only.

    Raises:
        NativeLibraryError: It is missing, too old, or cannot be loaded; says what to install.
    """
    global _loaded  # noqa: PLW0603 - a native library is global by nature
    if not _loading.acquire(timeout=_LOAD_TIMEOUT_SECONDS):
        raise NativeLibraryError("another thread has been loading librocketmq for a minute")
    try:
        if _loaded is None:
            _refuse_grpc_client()
            _set_log_folder(log_folder)
            _loaded = _load(_chosen(path))
        elif path is not None and str(path) != _loaded.path:
            _logger.warning(
                "librocketmq is loaded from %s already; %s is not used", _loaded.path, path
            )
        return _loaded
    finally:
        _loading.release()


def _refuse_grpc_client() -> None:
    """Refuse before the import, which would set up the gRPC client's logging and folders."""
    if not _is_installed(_GRPC_CLIENT):
        return
    if _is_installed(_REMOTING_CLIENT):
        raise NativeLibraryError(
            f"{_GRPC_CLIENT} (gRPC) and {_REMOTING_CLIENT} (remoting) are both installed; each "
            f"overwrites the package 'rocketmq' of the other, so only one of them works in one "
            f"environment: uninstall both, then install the one that you use"
        )
    raise NativeLibraryError(
        f"{_GRPC_CLIENT} (gRPC) is installed, and {_REMOTING_CLIENT} (remoting) is not; one "
        f"environment has one of them: uninstall the first, then install the second"
    )


def _is_installed(distribution: str) -> bool:
    try:
        importlib.metadata.version(distribution)
    except importlib.metadata.PackageNotFoundError:
        return False
    return True


def _set_log_folder(log_folder: Path | None) -> None:
    """Tell the library, which reads the variable once, where to write its log files."""
    if log_folder is None:
        return
    try:
        log_folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise NativeLibraryError(f"cannot make the log folder {log_folder}: {error}") from error
    if not os.access(log_folder, os.W_OK | os.X_OK):
        raise NativeLibraryError(f"cannot write to the log folder {log_folder}")
    os.environ[LOG_FOLDER_VARIABLE] = str(log_folder)


def _chosen(path: Path | None) -> Path | None:
    """Return the file that somebody named.

    Raises:
        NativeLibraryError: It is not there, or the Python package would not take it.
    """
    named = path or (Path(text) if (text := os.environ.get(LIBRARY_VARIABLE)) else None)
    if named is None:
        return None
    if not named.is_file():
        raise NativeLibraryError(f"there is no librocketmq at {named}; {_ADVICE}")
    spec = importlib.util.find_spec("rocketmq")
    for folder in (spec and spec.submodule_search_locations) or ():
        packed = Path(folder) / "librocketmq.so"
        if packed.exists() and not packed.samefile(named):
            raise NativeLibraryError(
                f"the package 'rocketmq' always loads its own {packed} and would not take {named}: "
                f"remove one of them"
            )
    return named


def _load(path: Path | None) -> NativeLibrary:
    try:
        with _answering_for_rocketmq(path):
            ffi = importlib.import_module("rocketmq.ffi")
        return _declared(ffi.dll, str(path) if path else ffi.dll._name)  # noqa: SLF001 - ctypes
    except ModuleNotFoundError as error:
        raise NativeLibraryError(
            f"{error}; install the client: pip install 'pragmatic-ddd[rocketmq]'"
        ) from error
    except ImportError as error:
        raise NativeLibraryError(f"{error}; {_ADVICE}") from error
    except AttributeError as error:
        raise NativeLibraryError(
            f"{path or 'librocketmq'} is too old or not RocketMQ's C++ client ({error}); {_ADVICE}"
        ) from error
    except OSError as error:
        raise NativeLibraryError(f"cannot load librocketmq ({error}); {_ADVICE}") from error
    except NotImplementedError as error:
        raise NativeLibraryError(
            f"{error}; use the gRPC client ({_GRPC_CLIENT}) or run on Linux"
        ) from error


@contextmanager
def _answering_for_rocketmq(path: Path | None) -> Iterator[None]:
    """Make ``ctypes.util.find_library`` know the file while ``rocketmq.ffi`` asks for it."""
    if path is None:
        yield
        return
    original = ctypes.util.find_library

    def find_library(name: str) -> str | None:
        return str(path) if name == _LIBRARY_NAME else original(name)

    ctypes.util.find_library = find_library
    try:
        yield
    finally:
        ctypes.util.find_library = original


def _declared(functions: Any, path: str) -> NativeLibrary:  # noqa: ANN401 - ctypes.CDLL
    send = ctypes.CFUNCTYPE(
        ctypes.c_int,
        ctypes.c_void_p,
        ctypes.c_void_p,
        QueueSelector,
        ctypes.c_void_p,
        ctypes.c_int,
        ctypes.POINTER(SendResult),
    )
    register = ctypes.CFUNCTYPE(None, ctypes.c_void_p, MessageCallback)
    return NativeLibrary(
        functions=functions,
        messages=MessageFunctions.of(functions),
        send_orderly=send(("SendMessageOrderly", functions)),
        register_orderly=register(("RegisterMessageCallbackOrderly", functions)),
        version_text=_version_text(functions),
        path=path,
    )


def _version_text(functions: Any) -> str:  # noqa: ANN401 - ctypes.CDLL
    """Ask a producer that is never started, so that neither thread nor connection comes of it."""
    show = ctypes.CFUNCTYPE(ctypes.c_char_p, ctypes.c_void_p)(("ShowProducerVersion", functions))
    handle = functions.CreateProducer(b"version")
    try:
        return (show(handle) or b"").decode(errors="replace")
    finally:
        functions.DestroyProducer(handle)


_GLANCE_SECONDS = 1.0


class HelperEndedError(Exception):
    """The thread has ended, and does nothing more."""


@attrs.define(eq=False)
class _Task(Generic[AnswerT]):
    """Something to do, and what came of it once ``done`` is released."""

    work: Callable[[], AnswerT]
    done: "threading.Lock" = attrs.field(factory=threading.Lock, init=False)
    answer: AnswerT | None = attrs.field(default=None, init=False)
    error: BaseException | None = attrs.field(default=None, init=False)

    def run(self) -> None:
        try:
            self.answer = self.work()
        except BaseException as error:  # noqa: BLE001 - handed to the thread that asked
            self.error = error
        finally:
            self.done.release()


@attrs.define(eq=False)
class HelperThread:
    """A thread that does one task after the other."""

    _tasks: "queue.SimpleQueue[_Task[Any] | None]" = attrs.field(
        factory=queue.SimpleQueue, init=False
    )
    _has_ended: bool = attrs.field(default=False, init=False)

    def start(self) -> None:
        """Begin to work. The end of the interpreter does not wait for it."""
        _thread.start_new_thread(self._work, ())

    def stop(self) -> None:
        """End after the tasks that were given before."""
        self._tasks.put(None)

    def call(self, work: Callable[[], AnswerT]) -> AnswerT:
        """Have something done and wait for it; a signal handler may interrupt the waiting only.

        Raises:
            HelperEndedError: The thread has ended, perhaps just now: nothing was done.
            BaseException: What ``work`` raised, or what a signal handler did; then the work
                goes on.
        """
        task = self._begin(work)
        while not task.done.acquire(timeout=_GLANCE_SECONDS):
            if self._has_ended:
                if task.done.acquire(blocking=False):
                    break  # it was the last
                raise HelperEndedError
        if task.error is not None:
            raise task.error
        return task.answer  # type: ignore[return-value]  # without an error there is an answer

    def is_done(self, work: Callable[[], object], *, within: dt.timedelta) -> bool:
        """Have something done; say whether it returned in time. Otherwise it goes on."""
        return self._begin(work).done.acquire(timeout=within.total_seconds())

    def _begin(self, work: Callable[[], AnswerT]) -> _Task[AnswerT]:
        task = _Task(work)
        task.done.acquire()
        self._tasks.put(task)
        return task

    def _work(self) -> None:
        while (task := self._tasks.get()) is not None:
            task.run()
        self._has_ended = True


def is_main_thread() -> bool:
    """Say whether signal handlers run in this thread."""
    return threading.current_thread() is threading.main_thread()


class NativeClient(Protocol):
    """A producer or consumer that has native threads."""

    def end(self) -> None:
        """Let no native thread call Python any more, within a bound. Never raises."""


@attrs.define(eq=False)
class _Process:
    """The native clients of this process. Global, because the library's threads are."""

    pid: int | None = None
    clients: list[NativeClient] = attrs.field(factory=list)
    lock: "threading.RLock" = attrs.field(factory=threading.RLock)  # a handler may shut down


_process = _Process()


def refuse_after_fork() -> None:
    """Refuse to start a client where the process that forked this one had started one.

    Raises:
        RocketMqStartError: The library is dead in this process, also for new clients.
    """
    if _process.pid not in (None, os.getpid()):
        raise RocketMqStartError(
            f"RocketMQ was started in process {_process.pid} before it forked this one: the "
            f"native library does not survive a fork. Start it in the worker, never before"
        )


def keep_until_end(client: NativeClient) -> None:
    """Hold a client that is being started, and end it when the process ends."""
    refuse_after_fork()
    with _process.lock:
        if _process.pid is None:
            _process.pid = os.getpid()
            atexit.register(_end_process)
        if client not in _process.clients:
            _process.clients.append(client)


def let_go(client: NativeClient) -> None:
    """Forget a client that was closed, or did not start."""
    with _process.lock:
        if client in _process.clients:
            _process.clients.remove(client)


def leave_process(status: int = 0) -> NoReturn:
    """End the process at once: the last call in the ``main`` of a service that consumes.

    Ends every native client within bounds, flushes logging and the standard streams, and
    leaves without running destructors, ``atexit`` functions or ``finally`` blocks further up.
    Whatever else must be finished, such as an eager publisher, is finished before.

    Args:
        status: Exit status of the process.
    """
    try:
        _end_clients()
        logging.shutdown()
        for stream in (sys.stdout, sys.stderr):
            if stream is not None:
                stream.flush()
    finally:
        os._exit(status)


def _end_process() -> None:
    """Make sure of the end first, then end what lives."""
    try:
        leave_without_destructors()
    except (OSError, AttributeError):
        status_is_kept = False
    else:
        status_is_kept = True
    _end_clients()
    if status_is_kept:
        return
    _logger.error(
        "the C library cannot keep the exit status; leaving with 1: end main() with "
        "leave_process(status)"
    )
    logging.shutdown()
    os._exit(1)


def _end_clients() -> None:
    if _process.pid != os.getpid():  # a forked child: the clients are its parent's
        return
    with _process.lock:
        consumers_before_producers = list(reversed(_process.clients))
    for client in consumers_before_producers:
        client.end()


def leave_without_destructors() -> None:
    """Have ``exit`` call ``_exit`` with its own status before the destructors that follow.

    Raises:
        AttributeError: The C library has no ``on_exit`` (it is not glibc).
        OSError: It has no room for another function.
    """
    libc = ctypes.CDLL(None)
    libc.fflush(None)  # what _exit would lose
    libc.on_exit.argtypes = (ctypes.c_void_p, ctypes.c_void_p)
    leave = ctypes.cast(libc._exit, ctypes.c_void_p)  # noqa: SLF001 - the C function
    if libc.on_exit(leave, None) != 0:
        raise OSError("on_exit failed")
