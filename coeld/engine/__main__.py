"""The agent starts this as `python -m coeld.engine`; it is never run by hand."""

import faulthandler
import os
import signal
import socket
import sys
from pathlib import Path

from coeld.host.start_up import loading_modules

with loading_modules():
    from msgspec.structs import replace

    from coeld.engine.model.work_log import WORK_LOG
    from coeld.engine.process import Engine
    from coeld.engine.serving.agent_link import AgentLink
    from coeld.engine.serving.bench.threads import choose_threads
    from coeld.engine.serving.vision.images import Images
    from coeld.errors import StartError, WorkerError
    from coeld.host.heap import keep_freed_buffers, use_one_heap
    from coeld.host.logs import configure_logging
    from coeld.wire.ipc.events import StartFailed
    from coeld.wire.ipc.options import EngineOptions


def main() -> int:
    fd, options = EngineOptions.parse(sys.argv[1:])
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for the agent, which closes the link
    faulthandler.register(signal.SIGUSR1)  # the agent sends it before it kills a hung engine
    sys.setswitchinterval(0.0005)  # a peer's thread must not wait 5 ms for the scheduler's Python
    use_one_heap()
    keep_freed_buffers()
    configure_logging()
    if options.work_log_fd is not None:
        WORK_LOG.share(options.work_log_fd)
    Images.pixels_max = options.image_pixels_max
    options = replace(
        options, threads=choose_threads(Path(options.calibration).parent, threads=options.threads)
    )
    link = AgentLink(socket.socket(fileno=fd))
    try:
        engine = Engine(options, link)
    except OSError as exc:
        message = (
            f"The data port {options.host}:{options.port} cannot be opened "
            f"({exc.strerror or exc}). Choose another network.data_port, or 0 for any free one."
        )
        link.send(StartFailed(message))
        return 1
    except StartError as exc:  # the credentials also vanish if the agent has died meanwhile
        link.send(StartFailed(str(exc)))
        return 1
    try:
        engine.run()
    except WorkerError as exc:
        advice = "See whether `dmesg` shows a lack of memory."
        link.send(StartFailed(f"The engine cannot measure its kernels: {exc}. {advice}"))
        return 1
    sys.stderr.flush()
    os._exit(0)  # threads may be inside the kernels, which must not be taken apart around them


if __name__ == "__main__":
    sys.exit(main())
