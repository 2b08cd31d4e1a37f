//! Starts child processes that cannot outlive the test process.
//!
//! Each child uses `PR_SET_PDEATHSIG`, so the kernel kills it even if the test process dies from
//! SIGKILL. The kernel sends that signal when the forking *thread* exits, and test threads exit
//! with their test. All children are therefore started by one thread that lives as long as the
//! process.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Mutex, OnceLock, mpsc};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};

/// How long a process may take to exit after SIGTERM before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// How much of a process's log is included in error messages.
const LOG_TAIL_BYTES: u64 = 3_000;

/// The command line and environment of a process, kept so that it can be restarted.
#[derive(Debug, Clone)]
pub struct ProcessSpec {
    /// The name used in messages and for the log file.
    pub name: String,
    pub program: PathBuf,
    pub args: Vec<String>,
    pub env: Vec<(String, String)>,
    /// The working directory. `None` inherits it from this process.
    pub directory: Option<PathBuf>,
}

impl ProcessSpec {
    #[must_use]
    pub fn new(name: impl Into<String>, program: impl Into<PathBuf>) -> Self {
        Self {
            name: name.into(),
            program: program.into(),
            args: Vec::new(),
            env: Vec::new(),
            directory: None,
        }
    }

    #[must_use]
    pub fn args<A: Into<String>>(mut self, args: impl IntoIterator<Item = A>) -> Self {
        self.args.extend(args.into_iter().map(Into::into));
        self
    }

    #[must_use]
    pub fn env(mut self, name: &str, value: impl Into<String>) -> Self {
        self.env.push((name.to_owned(), value.into()));
        self
    }

    /// Sets the working directory. `program` must then be an absolute path.
    #[must_use]
    pub fn current_dir(mut self, directory: &Path) -> Self {
        self.directory = Some(directory.to_owned());
        self
    }

    /// Returns the path of the process's log file.
    #[must_use]
    pub fn log_in(&self, log_dir: &Path) -> PathBuf {
        log_dir.join(format!("{}.log", self.name))
    }

    /// Starts the process and appends its output to `NAME.log` in `log_dir`.
    ///
    /// # Errors
    /// Fails if the log cannot be opened or the program cannot be started.
    pub fn start(self, log_dir: &Path) -> Result<Process> {
        let log = self.log_in(log_dir);
        let child = spawn(&self, &log)?;
        Ok(Process {
            spec: self,
            log,
            child,
            ended: None,
        })
    }
}

/// A child process of the test cluster. Dropping it stops the process.
#[derive(Debug)]
pub struct Process {
    spec: ProcessSpec,
    log: PathBuf,
    child: Child,
    ended: Option<ExitStatus>,
}

/// Returns the user and system CPU time of a process. These are fields 14 and 15 of `stat` in
/// proc(5), in hundredths of a second (USER_HZ).
///
/// # Errors
/// Fails if the process no longer exists.
pub fn cpu_seconds(pid: u32) -> Result<f64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let (_, rest) = stat.rsplit_once(") ").context("malformed stat file")?;
    let fields: Vec<&str> = rest.split(' ').collect();
    let ticks: u64 = fields[11].parse::<u64>()? + fields[12].parse::<u64>()?;
    Ok(ticks as f64 / 100.0)
}

impl Process {
    #[must_use]
    pub fn name(&self) -> &str {
        &self.spec.name
    }

    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the exit status, or `None` while the process is running.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        if self.ended.is_none() {
            self.ended = self.child.try_wait().ok().flatten();
        }
        self.ended
    }

    /// Checks that the process is still running.
    ///
    /// # Errors
    ///
    /// Fails if the process has exited. The error includes the end of its log.
    pub fn check_alive(&mut self) -> Result<()> {
        match self.ended() {
            None => Ok(()),
            Some(status) => {
                bail!(
                    "{} exited ({}); last lines of its log:\n{}",
                    self.name(),
                    describe(status),
                    self.log_tail()
                )
            }
        }
    }

    /// Sends a signal, unless the process has exited and its PID may have been reused.
    pub fn signal(&mut self, signal: libc::c_int) {
        if self.ended().is_none() {
            #[allow(
                unsafe_code,
                reason = "kill(2) has no safe wrapper in std; the pid is a child not waited for yet"
            )]
            // SAFETY: kill takes two integers and accesses no memory.
            let _ = unsafe { libc::kill(self.child.id().cast_signed(), signal) };
        }
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) {
        self.signal(libc::SIGKILL);
        self.wait_ended(STOP_TIMEOUT);
    }

    /// Suspends the process to simulate a hung machine. Its connections stay open, but it does not
    /// respond.
    pub fn freeze(&mut self) {
        self.signal(libc::SIGSTOP);
    }

    pub fn thaw(&mut self) {
        self.signal(libc::SIGCONT);
    }

    /// Sends SIGTERM, and then SIGKILL if the process does not exit in time.
    pub fn stop(&mut self) {
        self.signal(libc::SIGTERM);
        // A suspended process handles SIGTERM only after it resumes.
        self.signal(libc::SIGCONT);
        if !self.wait_ended(STOP_TIMEOUT) {
            self.kill();
        }
    }

    /// Stops the process if it is running, and starts it again with the same arguments.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be opened or the program cannot be started, as
    /// [`ProcessSpec::start`] does.
    pub fn restart(&mut self) -> Result<()> {
        self.stop();
        self.child = spawn(&self.spec, &self.log)?;
        self.ended = None;
        Ok(())
    }

    /// Returns the last lines of the process's output.
    #[must_use]
    pub fn log_tail(&self) -> String {
        tail(&self.log)
    }

    #[must_use]
    pub fn log_path(&self) -> &Path {
        &self.log
    }

    /// Waits for the process to exit. Returns `false` if it is still running after `timeout`.
    fn wait_ended(&mut self, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        while self.ended().is_none() {
            if Instant::now() > deadline {
                return false;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        true
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.stop();
    }
}

fn describe(status: ExitStatus) -> String {
    match status.signal() {
        Some(signal) => format!("killed by signal {signal}"),
        None => status.to_string(),
    }
}

/// Returns the last lines of a log file.
pub(super) fn tail(path: &Path) -> String {
    read_tail(path).unwrap_or_else(|error| format!("(no log: {error})"))
}

fn read_tail(path: &Path) -> std::io::Result<String> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(LOG_TAIL_BYTES)))?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

fn spawn(spec: &ProcessSpec, log: &Path) -> Result<Child> {
    let out = File::options()
        .create(true)
        .append(true)
        .open(log)
        .with_context(|| log.display().to_string())?;
    let mut command = Command::new(&spec.program);
    command
        .args(&spec.args)
        .envs(spec.env.iter().cloned())
        .stdin(Stdio::null())
        .stdout(out.try_clone()?)
        .stderr(out)
        // Put the child in its own process group, so that Ctrl-C does not reach it and the demo can
        // stop its children in order.
        .process_group(0);

    command.current_dir(spec.directory.as_deref().unwrap_or(Path::new(".")));
    die_with_parent(&mut command);
    spawner()
        .spawn(command)
        .with_context(|| format!("cannot run {}", spec.program.display()))
}

fn die_with_parent(command: &mut Command) {
    let parent = std::process::id();
    #[allow(
        unsafe_code,
        reason = "prctl must be called in the child, between fork and exec"
    )]
    // SAFETY: only async-signal-safe calls (prctl, getppid, signal, _exit) between fork and exec,
    // and no allocation.
    unsafe {
        command.pre_exec(move || {
            if libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) != 0 {
                return Err(std::io::Error::last_os_error());
            }

            // The parent may have died before the prctl call.
            if libc::getppid().cast_unsigned() != parent {
                libc::_exit(1);
            }

            // Shells make background jobs ignore SIGINT, and children would inherit that.
            if libc::signal(libc::SIGINT, libc::SIG_DFL) == libc::SIG_ERR {
                return Err(std::io::Error::last_os_error());
            }
            Ok(())
        });
    }
}

type Job = (Command, mpsc::Sender<std::io::Result<Child>>);

/// A handle to the thread that forks all children.
struct Spawner(Mutex<mpsc::Sender<Job>>);

fn spawner() -> &'static Spawner {
    static SPAWNER: OnceLock<Spawner> = OnceLock::new();
    SPAWNER.get_or_init(|| {
        let (jobs, todo) = mpsc::channel::<Job>();
        std::thread::Builder::new()
            .name("lab-spawner".to_owned())
            .spawn(move || {
                // This loop never ends, because the sender is stored in a static.
                for (mut command, done) in todo {
                    let _ = done.send(command.spawn());
                }
            })
            .expect("a thread can be started");
        Spawner(Mutex::new(jobs))
    })
}

impl Spawner {
    fn spawn(&self, command: Command) -> Result<Child> {
        let (done, result) = mpsc::channel();
        let jobs = self
            .0
            .lock()
            .map_err(|_| anyhow::anyhow!("a thread panicked while it started a process"))?;
        jobs.send((command, done))
            .context("the spawner thread is gone")?;
        drop(jobs);
        Ok(result.recv().context("the spawner thread is gone")??)
    }
}
