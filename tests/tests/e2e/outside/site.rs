//! A temporary directory in which tests run command lines as an operator would type them. Lines are
//! split at spaces, so an argument cannot contain one.

use std::{env, fs, net::TcpStream, path::PathBuf, process::Command};

use e2e::{Process, binary};
use tempfile::TempDir;
use test_support::{free_port, until};

pub(crate) const FLEET: &str = "pops: {p: {region_order: [r]}}
services:
  s:
    routes: [{path_prefix: /}]
    backends: {r: {endpoints: ['http://127.0.0.1:1']}}
";

pub(crate) struct Site {
    dir: TempDir,
    pub(crate) env: Vec<(&'static str, String)>,
}

/// A running control plane or agent.
pub(crate) struct Server {
    pub(crate) process: Process,
    pub(crate) port: u16,
    /// The port of the control plane's `--http` or the agent's `--admin`.
    pub(crate) http: u16,
}

impl Site {
    pub(crate) fn new() -> Self {
        let site = Self {
            dir: TempDir::new().expect("a folder"),
            env: Vec::new(),
        };
        site.write("fleet.yaml", FLEET);
        site
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn write(&self, name: &str, text: impl ToString) {
        let path = self.path(name);
        let new = self.path("new");
        fs::create_dir_all(path.parent().expect("a folder")).expect("made");
        fs::write(&new, text.to_string()).expect("written");
        fs::rename(new, path).expect("renamed");
    }

    fn command(&self, line: &str) -> Command {
        let mut words = line.split(' ').filter(|word| !word.is_empty());
        let program = words.next().expect("a program");
        let mut command = Command::new(binary(program).unwrap_or_else(|_| program.into()));
        let path = env::var("PATH").unwrap_or_default() + ":/usr/sbin";
        command.args(words).current_dir(&self.dir).env_clear();
        command
            .env("PATH", path)
            .env("HOME", self.dir.path())
            .envs(self.env.clone());
        command
    }

    /// Runs a command line and returns its output, as an error if the command fails.
    pub(crate) fn run(&self, line: &str) -> Result<String, String> {
        let output = self.command(line).output().expect(line);
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        if output.status.success() {
            Ok(text)
        } else {
            Err(text)
        }
    }

    pub(crate) fn spawn(&self, line: &str) -> Process {
        Process::start(line, &mut self.command(line)).expect("it is installed")
    }

    pub(crate) async fn serve(&self, line: &str, port: u16) -> Process {
        let process = self.spawn(line);
        until(line, || TcpStream::connect(("127.0.0.1", port)).is_ok()).await;
        process
    }

    async fn server(&self, line: &str) -> Server {
        let port = free_port();
        let http = free_port();
        let process = self
            .serve(
                &format!("{line} 127.0.0.1:{http} --listen 127.0.0.1:{port}"),
                http,
            )
            .await;
        until("it is ready", || {
            self.curl(&format!("127.0.0.1:{http}/readyz")).is_ok()
        })
        .await;
        Server {
            process,
            port,
            http,
        }
    }

    pub(crate) async fn control_plane(&self, flags: &str) -> Server {
        self.server(&format!("control-plane --config fleet.yaml {flags} --http"))
            .await
    }

    pub(crate) async fn agent(&self, flags: &str) -> Server {
        self.server(&format!("gateway-agent --cores 1 {flags} --admin"))
            .await
    }

    /// Starts nginx, with the configuration `blocks` added after the defaults in its `http`
    /// section.
    pub(crate) async fn nginx(&self, port: u16, blocks: &str) -> Process {
        let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
            .map(|kind| format!("{kind}_temp_path tmp;"))
            .concat();
        let start = "daemon off; master_process off; pid nginx.pid; events {}";
        self.write(
            "nginx.conf",
            format!("{start} http {{ access_log off; {temporary} {blocks} }}"),
        );
        self.serve(
            &format!(
                "nginx -e stderr -c nginx.conf -p {}",
                self.path("").display()
            ),
            port,
        )
        .await
    }

    pub(crate) fn curl(&self, arguments: &str) -> Result<String, String> {
        self.run(&format!("curl -sS -m 10 --fail-with-body {arguments}"))
    }

    pub(crate) fn rampctl(
        &self,
        scheme: &str,
        port: u16,
        arguments: &str,
    ) -> Result<String, String> {
        self.run(&format!(
            "rampctl --control-plane {scheme}://127.0.0.1:{port} {arguments}"
        ))
    }

    /// Runs `rampctl` with the admin rights of someone who can read the `pki` directory.
    pub(crate) fn admin(&self, at: &Server, arguments: &str) -> String {
        self.rampctl("https", at.port, &format!("--local-pki pki {arguments}"))
            .expect(arguments)
    }

    /// Returns the value of the first metric series that starts with `rampmeter_` followed by
    /// `series`.
    pub(crate) fn metric(&self, of: &Server, series: &str) -> Option<u64> {
        let page = self.curl(&format!("127.0.0.1:{}/metrics", of.http)).ok()?;
        let line = page
            .lines()
            .find(|line| line.starts_with(&format!("rampmeter_{series}")))?;
        line.rsplit(' ').next()?.parse().ok()
    }
}

/// Extracts the token or join token from the output of `rampctl`.
pub(crate) fn token_in(output: &str) -> String {
    let mut words = output.split([' ', '\n', '@']);
    words
        .find(|word| word.starts_with("rm"))
        .expect(output)
        .to_owned()
}

#[track_caller]
pub(crate) fn says(result: Result<String, String>, part: &str) {
    assert!(
        result.as_ref().is_ok_and(|text| text.contains(part)),
        "{part}: {result:?}"
    );
}

#[track_caller]
pub(crate) fn refuses(result: Result<String, String>, why: &str) {
    assert!(
        result.as_ref().is_err_and(|text| text.contains(why)),
        "{why}: {result:?}"
    );
}
