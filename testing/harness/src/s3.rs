//! A real S3 server with one bucket. It is Garage, unless `QUORATE_S3` is `minio` or `weed` (SeaweedFS).

use std::process::Command;

use rustix::process::Signal;

use crate::daemon::Daemon;
use crate::ports::{free_pair, free_pairs};
use crate::program::{stdout, succeeds};
use crate::wait::wait_until;

pub const BUCKET: &str = "bucket";
const KEY_ID: &str = "GK0123456789abcdef01234567";
pub const SECRET: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";
const REGION: &str = "us-east-1";

/// A server on loopback, which is killed when it is dropped.
pub struct S3 {
    program: String,
    /// The S3 port, and the ports that the server needs for itself.
    ports: [u16; 4],
    server: Daemon,
    dir: tempfile::TempDir,
}

impl S3 {
    pub fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let program = std::env::var("QUORATE_S3").unwrap_or("garage".to_owned());
        let server = Daemon::new(dir.path().join("log"));
        let mut s3 = Self { program, ports: free_pairs(), server, dir };
        let [port, rpc, ..] = s3.ports;
        let garage = format!(
            "metadata_dir = 'meta'\ndata_dir = 'data'\nreplication_factor = 1\nrpc_secret = '{SECRET}'\n\
             rpc_bind_addr = '127.0.0.1:{rpc}'\nrpc_public_addr = '127.0.0.1:{rpc}'\n\
             [s3_api]\ns3_region = '{REGION}'\napi_bind_addr = '127.0.0.1:{port}'\n"
        );
        std::fs::write(s3.dir.path().join("garage.toml"), garage).unwrap();
        s3.restart();
        if s3.program == "garage" {
            wait_until("Garage answers", || {
                s3.command("status").output().unwrap().status.success()
            });
            let node = succeeds(&mut s3.command("node id --quiet"));
            for line in [
                &format!("layout assign --zone z --capacity 100G {}", &node[..16]),
                "layout apply --version 1",
                &format!("key import --yes {KEY_ID} {SECRET}"),
                &format!("bucket create {BUCKET}"),
                &format!("bucket allow --read --write {BUCKET} --key {KEY_ID}"),
            ] {
                succeeds(&mut s3.command(line));
            }
        } else {
            wait_until("the bucket is created", || s3.create_bucket() == "200");
        }
        s3
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(&self.program);
        command.args(line.split(' ')).current_dir(self.dir.path()).envs(self.env());
        command.envs([("MINIO_ROOT_USER", KEY_ID), ("MINIO_ROOT_PASSWORD", SECRET)]);
        command.envs([
            ("MINIO_BROWSER", "off"),
            ("MINIO_UPDATE", "off"),
            ("GARAGE_CONFIG_FILE", "garage.toml"),
        ]);
        command
    }

    /// Starts a server that was killed.
    pub fn restart(&mut self) {
        let [port, master, volume, filer] = self.ports;
        let line = match self.program.as_str() {
            "minio" => format!("server --address 127.0.0.1:{port} data"),
            "weed" => format!(
                "server -ip 127.0.0.1 -dir . -master.volumeSizeLimitMB 256 -volume.max 100 -s3 -s3.port {port} \
                 -s3.port.grpc {} -s3.port.iceberg 0 -master.port {master} -master.port.grpc {} -volume.port {volume} \
                 -volume.port.grpc {} -filer.port {filer} -filer.port.grpc {}",
                free_pair(),
                master + 1,
                volume + 1,
                filer + 1
            ),
            _ => "server".to_owned(),
        };
        let mut command = self.command(&line);
        self.server.start(&mut command);
    }

    pub fn kill(&mut self) {
        self.server.kill();
    }

    pub fn signal(&self, signal: Signal) {
        self.server.process().signal(signal);
    }

    /// Returns the environment of a client.
    pub fn env(&self) -> Vec<(&'static str, String)> {
        vec![
            ("AWS_ENDPOINT_URL", format!("http://127.0.0.1:{}", self.ports[0])),
            ("AWS_REGION", REGION.to_owned()),
            ("AWS_ACCESS_KEY_ID", KEY_ID.to_owned()),
            ("AWS_SECRET_ACCESS_KEY", SECRET.to_owned()),
        ]
    }

    /// Returns the status of the response.
    fn create_bucket(&self) -> String {
        let url = format!("http://127.0.0.1:{}/{BUCKET}", self.ports[0]);
        let mut curl = Command::new("curl");
        curl.args(["-so/dev/null", "-w%{http_code}", "-XPUT", "-d", "", &url]);
        curl.args([
            "--aws-sigv4",
            &format!("aws:amz:{REGION}:s3"),
            "-u",
            &format!("{KEY_ID}:{SECRET}"),
        ]);
        stdout(&curl.args(["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]).output().unwrap())
    }
}
