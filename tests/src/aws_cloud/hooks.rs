//! Lifecycle hooks, which pause an instance's launch or termination until a caller completes the
//! hook or it times out.

use std::time::Duration;

use mtxfleet_wire::Mono;

/// Regardless of heartbeats, an instance waits for no more than 48 hours or 100 heartbeat timeouts,
/// whichever is shorter (AWS API reference, `PutLifecycleHook`).
const MAX_WAIT: Duration = Duration::from_secs(48 * 3600);
const MAX_TIMEOUTS: u32 = 100;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transition {
    Launching,
    Terminating,
}

impl Transition {
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Launching => "autoscaling:EC2_INSTANCE_LAUNCHING",
            Self::Terminating => "autoscaling:EC2_INSTANCE_TERMINATING",
        }
    }

    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        [Self::Launching, Self::Terminating]
            .into_iter()
            .find(|transition| transition.as_str() == text)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HookResult {
    Continue,
    Abandon,
}

impl HookResult {
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Continue => "CONTINUE",
            Self::Abandon => "ABANDON",
        }
    }

    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        [Self::Continue, Self::Abandon]
            .into_iter()
            .find(|result| result.as_str() == text)
    }
}

#[derive(Debug, Clone)]
pub struct Hook {
    pub name: String,
    pub transition: Transition,
    /// How long the hook waits without a heartbeat before it times out. AWS allows 30 seconds to 2
    /// hours.
    pub heartbeat_timeout: Duration,
    pub default_result: HookResult,
}

impl Hook {
    /// Creates a hook with the AWS defaults: a timeout of one hour and the result `ABANDON`.
    #[must_use]
    pub fn new(name: &str, transition: Transition) -> Self {
        let heartbeat_timeout = Duration::from_secs(3600);
        Self {
            name: name.to_owned(),
            transition,
            heartbeat_timeout,
            default_result: HookResult::Abandon,
        }
    }

    /// Returns the maximum total wait in seconds.
    #[must_use]
    pub fn global_timeout(&self) -> u64 {
        MAX_WAIT
            .min(self.heartbeat_timeout * MAX_TIMEOUTS)
            .as_secs()
    }
}

/// A lifecycle action in progress: one hook that an instance is waiting on.
#[derive(Debug, Clone)]
pub struct Wait {
    pub hook: Hook,
    pub token: String,
    /// Calls that complete this lifecycle action or send it a heartbeat are rejected before this
    /// time, although the instance is already listed as waiting.
    opens: Mono,
    last_heartbeat: Mono,
    ends: Mono,
}

impl Wait {
    #[must_use]
    pub fn new(hook: &Hook, token: String, now: Mono, opens: Mono) -> Self {
        let ends = now + Duration::from_secs(hook.global_timeout());
        Self {
            hook: hook.clone(),
            token,
            opens,
            last_heartbeat: now,
            ends,
        }
    }

    #[must_use]
    pub fn is_open(&self, now: Mono) -> bool {
        self.opens <= now
    }

    pub fn heartbeat(&mut self, now: Mono) {
        self.last_heartbeat = now;
    }

    #[must_use]
    pub fn times_out(&self) -> Mono {
        (self.last_heartbeat + self.hook.heartbeat_timeout).min(self.ends)
    }
}
