"""Camera streams for AI workers that lose no frames when servers are drained.

    import mtxfleet

    fleet = dict(url="rtsp://live.example:9554", cluster="berlin", agents=["http://10.0.0.1:8780"], worker_token="...")

    for batch in mtxfleet.watch("site/*", size=(640, 360), fps=5, **fleet):     # the newest pictures of many cameras
        boxes = model(batch.images)

    for frame in mtxfleet.Stream("cam1", worker="recorder", **fleet):           # every encoded frame of one camera
        file.write(frame.data)

Every frame is delivered once and in order while servers are drained. This requires ``agents`` or ``redis``, which
deliver the drain notices.

Frames can still be lost if a server crashes and no recording has them. Every gap is reported: in ``frame.gap`` of the
next frame, as a logged warning, to ``Stream(on_discontinuity=...)``, and by :meth:`Stream.events`.

The ``mtxfleet`` logger also warns about outages and about anything that prevents drain notices from arriving.

With ``checkpoints=True``, a program that restarts resumes after the last frame that it processed.

:func:`watch` and :mod:`mtxfleet.pictures` decode video into numpy arrays. They need ``pip install mtxfleet[av]``.
"""

from ._native import (
    CheckpointError,
    Closed,
    Discontinuity,
    Frame,
    Gone,
    NotOpened,
    Start,
    StreamError,
    Superseded,
    Track,
    TracksChanged,
    __version__,
    metrics_text,
)
from ._stream import Checkpoints, Stream, serve_metrics
from ._watch import Batch, Watch, watch

__all__ = [
    "Batch",
    "CheckpointError",
    "Checkpoints",
    "Closed",
    "Discontinuity",
    "Frame",
    "Gone",
    "NotOpened",
    "Start",
    "Stream",
    "StreamError",
    "Superseded",
    "Track",
    "TracksChanged",
    "Watch",
    "__version__",
    "metrics_text",
    "serve_metrics",
    "watch",
]
