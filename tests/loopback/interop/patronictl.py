"""Runs Patroni's own patronictl many times but loads it once. Each input line is a call in JSON, and each output line is its result.

Starting Python and importing Patroni takes half a second of CPU, and the tests make hundreds of calls. Each call runs in a forked
process, so calls are as independent as they are from a shell.
"""
import json
import os
import sys
import tempfile
import traceback

from patroni.ctl import ctl


def call(arguments):
    """Runs one command line and returns its exit status."""
    sys.stdin, sys.stdout, sys.stderr = open(0), open(1, "w"), open(2, "w")
    sys.argv = ["patronictl", *arguments]
    try:
        ctl()
        status = 0
    except SystemExit as ended:
        status = ended.code
        if status is not None and not isinstance(status, int):
            print(status, file=sys.stderr)
            status = 1
    except BaseException:
        traceback.print_exc()
        status = 1
    sys.stdout.flush()
    sys.stderr.flush()
    return status or 0


for line in sys.stdin:
    asked = json.loads(line)
    with tempfile.TemporaryFile() as given, tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as err:
        given.write(asked["input"].encode())
        given.seek(0)
        child = os.fork()
        if child == 0:
            for number, stream in enumerate((given, out, err)):
                os.dup2(stream.fileno(), number)
            os._exit(call(asked["arguments"]))
        status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        said = {"status": status}
        for name, stream in ("out", out), ("err", err):
            stream.seek(0)
            said[name] = stream.read().decode()
    print(json.dumps(said), flush=True)
