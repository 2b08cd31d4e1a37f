//! Runs a real redis-server for a test, on a free loopback port. The server stops when the test
//! ends.

use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use redis::aio::MultiplexedConnection;

use crate::real_server::free_address;

#[derive(Debug)]
pub struct TestRedis {
    pub address: SocketAddr,
    directory: tempfile::TempDir,
    server: Child,
    arguments: Vec<String>,
}

impl TestRedis {
    /// Starts a server, or reports a skip and returns `None` if redis-server is not installed.
    pub async fn start() -> Option<Self> {
        Self::start_with(Vec::new()).await
    }

    /// Starts a server as [`Self::start`] does, with extra arguments for `redis-server`.
    pub async fn start_with(arguments: Vec<String>) -> Option<Self> {
        crate::real_server::find("redis-server", "tests with Redis")?;
        let directory = tempfile::tempdir().expect("temporary directory");
        let address = free_address();
        let server = spawn(address, directory.path(), &arguments);
        let redis = Self {
            address,
            directory,
            server,
            arguments,
        };
        assert!(
            redis.answers().await,
            "redis-server did not start on {address}"
        );

        Some(redis)
    }

    /// Starts a Sentinel that monitors `master` and its replicas under this name.
    pub async fn watching(master: &Self, name: &str) -> Self {
        let directory = tempfile::tempdir().expect("temporary directory");
        let address = free_address();
        let file = directory.path().join("sentinel.conf");
        let of = master.address;
        let text = format!(
            "bind {}\nport {}\nsentinel monitor {name} {} {} 1\n",
            address.ip(),
            address.port(),
            of.ip(),
            of.port()
        );
        std::fs::write(&file, text).expect("written");

        let server = run(|command| {
            command
                .arg(file)
                .arg("--sentinel")
                .current_dir(directory.path())
        });
        let sentinel = Self {
            address,
            directory,
            server,
            arguments: Vec::new(),
        };

        assert!(
            sentinel.answers().await,
            "the Sentinel did not start on {address}"
        );
        sentinel
    }

    pub fn url(&self) -> String {
        format!("redis://{}/", self.address)
    }

    pub async fn connection(&self) -> MultiplexedConnection {
        let client = redis::Client::open(self.url()).expect("url");
        client
            .get_multiplexed_async_connection()
            .await
            .expect("Redis answers")
    }

    /// Makes this server a replica of `master`, and waits for the initial synchronisation.
    pub async fn follow(&self, master: &Self) {
        let mut connection = self.connection().await;
        let mut command = redis::cmd("REPLICAOF");
        command
            .arg(master.address.ip().to_string())
            .arg(master.address.port());
        command
            .exec_async(&mut connection)
            .await
            .expect("REPLICAOF");

        let in_step = async {
            loop {
                let info: String = redis::cmd("INFO")
                    .arg("replication")
                    .query_async(&mut connection)
                    .await
                    .expect("INFO");
                if info.contains("master_link_status:up") {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };

        tokio::time::timeout(Duration::from_secs(20), in_step)
            .await
            .expect("the replica synchronises in time");
    }

    /// Waits until this replica has received all of `master`'s writes.
    pub async fn wait_for_replication(&self, master: &Self) {
        let mut connection = master.connection().await;
        // The Redis command WAIT covers only the writes of its own connection, so write a key on
        // this connection first.
        redis::cmd("SET")
            .arg("mark")
            .arg(1)
            .exec_async(&mut connection)
            .await
            .expect("SET");

        let in_step = async {
            loop {
                let mut wait = redis::cmd("WAIT");
                if wait
                    .arg(1)
                    .arg(200)
                    .query_async::<u32>(&mut connection)
                    .await
                    .expect("WAIT")
                    == 1
                {
                    return;
                }
            }
        };

        tokio::time::timeout(Duration::from_secs(20), in_step)
            .await
            .expect("the replica catches up in time");
    }

    async fn answers(&self) -> bool {
        let client = redis::Client::open(self.url()).expect("url");
        let answered = async {
            while client.get_multiplexed_async_connection().await.is_err() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), answered)
            .await
            .is_ok()
    }

    /// Simulates a crash with SIGKILL. No data is saved.
    pub fn kill(&mut self) {
        let _ = self.server.kill();
        let _ = self.server.wait();
    }

    /// Restarts the server on the same port, with no data.
    pub async fn restart(&mut self) {
        self.server = spawn(self.address, self.directory.path(), &self.arguments);
        assert!(self.answers().await, "redis-server did not restart");
    }

    /// Suspends the server. The kernel still accepts connections, but they get no response.
    pub fn freeze(&self) {
        self.signal("-STOP");
    }

    pub fn thaw(&self) {
        self.signal("-CONT");
    }

    fn signal(&self, signal: &str) {
        let sent = Command::new("kill")
            .arg(signal)
            .arg(self.server.id().to_string())
            .status();
        assert!(
            sent.is_ok_and(|status| status.success()),
            "could not signal redis-server"
        );
    }
}

impl Drop for TestRedis {
    fn drop(&mut self) {
        self.kill();
    }
}

fn spawn(address: SocketAddr, directory: &std::path::Path, arguments: &[String]) -> Child {
    let ip = address.ip().to_string();
    let port = address.port().to_string();
    run(|command| {
        command.args([
            "--bind",
            &ip,
            "--port",
            &port,
            "--save",
            "",
            "--appendonly",
            "no",
            "--dir",
        ]);
        command.arg(directory).args(arguments)
    })
}

fn run(with: impl FnOnce(&mut Command) -> &mut Command) -> Child {
    // setpriv kills the server when the test's thread exits, even if the test process is killed.
    let mut command = Command::new("setpriv");
    with(command.args(["--pdeathsig", "KILL", "redis-server"]));
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("redis-server starts")
}
