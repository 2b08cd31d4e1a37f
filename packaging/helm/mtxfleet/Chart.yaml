apiVersion: v2
name: mtxfleet
description: A fleet of MediaMTX servers that scales and rolls out without losing video frames
type: application
version: 0.3.0
appVersion: 0.3.0
# Native sidecar containers are enabled by default from 1.29.
kubeVersion: ">=1.29.0-0"
keywords: [mediamtx, rtsp, hls, webrtc, video]
