"""Reads a URL or a file with OpenCV, and writes a hash of each decoded frame: opencv.py SOURCE OUT."""

import hashlib
import os
import sys

os.environ["OPENCV_FFMPEG_CAPTURE_OPTIONS"] = "rtsp_transport;tcp"
# OpenCV reads the variable when it is imported.
import cv2

source, out = sys.argv[1:]
capture = cv2.VideoCapture(source, cv2.CAP_FFMPEG)
assert capture.isOpened(), f"OpenCV cannot open {source}"
with open(out, "w") as file:
    while True:
        read, picture = capture.read()
        if not read:
            break
        file.write(hashlib.sha256(picture.tobytes()).hexdigest()[:16] + "\n")
        file.flush()
