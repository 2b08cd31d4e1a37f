//! Test cameras. Each is an ffmpeg process that encodes a test pattern in real time and publishes
//! it over RTSP.

use std::path::Path;

use anyhow::Result;

use super::process::{Process, ProcessSpec};
use super::programs;

/// The usual frame rate, in frames per second.
pub const FRAME_RATE: u32 = 25;

/// How often a camera sends frames and keyframes.
#[derive(Debug, Clone, Copy)]
pub struct Cadence {
    pub frame_rate: u32,
    /// The number of frames from one keyframe to the next.
    pub keyframe_interval: u32,
}

impl Cadence {
    /// Sends a keyframe every 2 s, as real cameras do, so that a new reader has to wait for one.
    #[must_use]
    pub const fn per_second(frame_rate: u32) -> Self {
        Self {
            frame_rate,
            keyframe_interval: 2 * frame_rate,
        }
    }
}

/// The codecs that a camera sends. The resolution is low so that the whole fleet runs on two cores.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum CameraKind {
    /// H.264 with one slice per frame and no B-frames.
    H264,
    /// H.265.
    H265,
    /// H.264 with AAC audio.
    H264WithAudio,
    /// H.264 with two B-frames between reference frames, so decode order differs from display
    /// order.
    H264WithBFrames,
    /// H.264 with several slices per frame.
    H264Slices,
    /// H.264 with Opus audio.
    H264WithOpus,
    /// H.265 with G.711 A-law audio.
    H265WithG711,
    /// Motion JPEG (RFC 2435) with G.711 mu-law audio.
    Mjpeg,
}

impl CameraKind {
    /// The cameras that the demo uses.
    pub const DEMO: [Self; 4] = [
        Self::H264,
        Self::H265,
        Self::H264WithAudio,
        Self::H264WithBFrames,
    ];

    /// Returns a short label for tables.
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::H264 => "H.264",
            Self::H265 => "H.265",
            Self::H264WithAudio => "H.264 + AAC",
            Self::H264WithBFrames => "H.264, B-frames",
            Self::H264Slices => "H.264, slices",
            Self::H264WithOpus => "H.264 + Opus",
            Self::H265WithG711 => "H.265 + G.711",
            Self::Mjpeg => "MJPEG + G.711",
        }
    }

    fn encoder(self) -> &'static [&'static str] {
        match self {
            Self::H264 | Self::H264WithAudio | Self::H264WithOpus => &[
                "-c:v",
                "libx264",
                "-preset",
                "ultrafast",
                "-tune",
                "zerolatency",
                "-x264-params",
                "slices=1:scenecut=0",
            ],
            Self::H264Slices => &[
                "-c:v",
                "libx264",
                "-preset",
                "ultrafast",
                "-tune",
                "zerolatency",
                "-x264-params",
                "slices=4:scenecut=0",
            ],
            Self::H264WithBFrames => &[
                "-c:v",
                "libx264",
                "-preset",
                "ultrafast",
                "-bf",
                "2",
                "-x264-params",
                "b-adapt=0:rc-lookahead=4:scenecut=0",
            ],
            // JPEG over RTP supports only the standard Huffman tables.
            Self::Mjpeg => &["-c:v", "mjpeg", "-huffman", "default", "-q:v", "8"],
            // Disable x265's thread pool, whose threads lower their own priority and fall behind on
            // a busy machine.
            Self::H265 | Self::H265WithG711 => &[
                "-c:v",
                "libx265",
                "-preset",
                "ultrafast",
                "-tune",
                "zerolatency",
                "-x265-params",
                "log-level=error:pools=none:frame-threads=1:repeat-headers=1:scenecut=0",
            ],
        }
    }

    /// Returns the ffmpeg arguments for the audio encoder, if this kind has audio.
    fn audio_encoder(self) -> Option<&'static [&'static str]> {
        match self {
            Self::H264WithAudio => Some(&["-c:a", "aac", "-b:a", "64k", "-ac", "1"]),
            Self::H264WithOpus => Some(&["-c:a", "libopus", "-b:a", "64k", "-ac", "2"]),
            Self::H265WithG711 => Some(&["-c:a", "pcm_alaw", "-ar", "8000", "-ac", "1"]),
            Self::Mjpeg => Some(&["-c:a", "pcm_mulaw", "-ar", "8000", "-ac", "1"]),
            Self::H264 | Self::H265 | Self::H264WithBFrames | Self::H264Slices => None,
        }
    }
}

/// One camera of the test cluster.
#[derive(Debug)]
pub struct Camera {
    /// The path to which the camera publishes.
    pub name: String,
    pub kind: CameraKind,
    pub process: Process,
}

impl Camera {
    /// Starts a camera that publishes to `rtsp://TO/NAME`.
    ///
    /// # Errors
    /// Fails if ffmpeg is not installed or cannot be started.
    pub fn start(name: &str, kind: CameraKind, to: &str, log_dir: &Path) -> Result<Self> {
        Self::with_cadence(Cadence::per_second(FRAME_RATE), name, kind, to, log_dir)
    }

    /// Starts a camera as [`Self::start`] does, but with another cadence.
    ///
    /// # Errors
    ///
    /// Fails if ffmpeg is not installed or cannot be started.
    pub fn with_cadence(
        cadence: Cadence,
        name: &str,
        kind: CameraKind,
        to: &str,
        log_dir: &Path,
    ) -> Result<Self> {
        let ffmpeg = programs::find("ffmpeg")?;
        // A moving test pattern with added noise makes almost every frame unique. The `realtime`
        // filter paces frames evenly, whereas `-re` sends them in pairs. The resolution is low
        // because encoding costs more CPU than the fleet under test.
        let rate = cadence.frame_rate;
        let pattern = format!("testsrc2=size=160x90:rate={rate},noise=alls=6:allf=t,realtime");
        let mut args: Vec<String> = [
            "-hide_banner",
            "-loglevel",
            "warning",
            "-nostdin",
            "-f",
            "lavfi",
            "-i",
        ]
        .map(str::to_owned)
        .to_vec();

        args.push(pattern);
        let more = |args: &mut Vec<String>, these: &[&str]| {
            args.extend(these.iter().map(|arg| (*arg).to_owned()))
        };
        if let Some(encoder) = kind.audio_encoder() {
            // Noise makes almost every audio frame unique, in any codec.
            more(
                &mut args,
                &[
                    "-f",
                    "lavfi",
                    "-i",
                    "anoisesrc=sample_rate=48000:amplitude=0.3,arealtime",
                ],
            );
            more(&mut args, encoder);
        }

        let pixels = if kind == CameraKind::Mjpeg {
            "yuvj420p"
        } else {
            "yuv420p"
        };
        more(&mut args, &["-pix_fmt", pixels, "-threads", "1"]);
        more(&mut args, kind.encoder());

        let gop = cadence.keyframe_interval.to_string();
        // Frames have the same size at every frame rate.
        let bitrate = format!("{}k", 12 * rate);
        more(
            &mut args,
            &[
                "-g",
                &gop,
                "-keyint_min",
                &gop,
                "-b:v",
                &bitrate,
                "-maxrate",
                &bitrate,
                "-bufsize",
                &bitrate,
            ],
        );

        more(&mut args, &["-f", "rtsp", "-rtsp_transport", "tcp"]);
        args.push(format!("rtsp://{to}/{name}"));
        // Raise the priority, because a camera that falls behind its clock leaves gaps in
        // MediaMTX's recording. Without the privilege to do so, `nice` keeps the normal priority.
        let first = ["-n", "-10", &ffmpeg.display().to_string()].map(str::to_owned);
        let log = format!("camera-{}", name.replace('/', "-"));
        let process = ProcessSpec::new(log, programs::find("nice")?)
            .args(first)
            .args(args)
            .start(log_dir)?;
        Ok(Self {
            name: name.to_owned(),
            kind,
            process,
        })
    }
}
