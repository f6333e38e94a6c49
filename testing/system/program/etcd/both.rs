//! Runs etcd and Quorate side by side. Both get the same requests, and must give the same responses.

use std::fmt::Debug;
use std::path::Path;
use std::process::{Command, Stdio};

use quorate_etcd::pb;
use quorate_etcd::pb::{v3electionpb, v3lockpb};
use quorate_harness::{Process, free_address, free_pairs};
use tonic::transport::Channel;
use tonic::{Code, Status};
use tonic_prost::prost::Message;

use super::calls::connect;
use super::{call_with_token, start_quorate};

pub(crate) trait Request: Message + Clone + Debug + 'static {}

impl<T: Message + Clone + Debug + 'static> Request for T {}

/// A response whose header contains the revision.
pub(crate) trait Answer: Message + Default + Debug + PartialEq + 'static {
    fn header(&mut self) -> &mut Option<pb::ResponseHeader>;
}

macro_rules! answers {
    ($($name:path),* $(,)?) => {
        $(impl Answer for $name {
            fn header(&mut self) -> &mut Option<pb::ResponseHeader> {
                &mut self.header
            }
        })*
    };
}

answers!(
    pb::AuthRoleAddResponse,
    pb::AuthRoleDeleteResponse,
    pb::AuthRoleGetResponse,
    pb::AuthRoleGrantPermissionResponse,
    pb::AuthRoleListResponse,
    pb::AuthRoleRevokePermissionResponse,
    pb::AuthUserAddResponse,
    pb::AuthUserChangePasswordResponse,
    pb::AuthUserDeleteResponse,
    pb::AuthUserGetResponse,
    pb::AuthUserGrantRoleResponse,
    pb::AuthUserListResponse,
    pb::AuthUserRevokeRoleResponse,
    pb::CompactionResponse,
    pb::DeleteRangeResponse,
    pb::LeaseGrantResponse,
    pb::LeaseRevokeResponse,
    pb::LeaseTimeToLiveResponse,
    pb::PutResponse,
    pb::RangeResponse,
    pb::TxnResponse,
    v3electionpb::CampaignResponse,
    v3electionpb::LeaderResponse,
    v3electionpb::ProclaimResponse,
    v3electionpb::ResignResponse,
    v3lockpb::LockResponse,
    v3lockpb::UnlockResponse,
);

/// A response, or the code and message of an error.
pub(crate) type Outcome<T> = Result<T, (Code, String)>;

pub(crate) struct Both {
    /// The connections to etcd and to Quorate, in that order.
    pub channels: [Channel; 2],
    /// The login tokens for etcd and Quorate, or empty strings.
    pub tokens: [String; 2],
    /// The random seed, which is printed if the responses differ.
    pub seed: u64,
    _servers: [Process; 2],
    _dir: tempfile::TempDir,
}

impl Both {
    /// Starts one etcd and one Quorate machine.
    pub(crate) async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ports = free_pairs::<2>();
        let etcd = start_etcd(dir.path(), ports[0]);
        let quorate = start_quorate(dir.path(), ports[1]);
        let seed = std::env::var("QUORATE_SEED").ok().and_then(|seed| seed.parse().ok());
        Self {
            channels: [connect(ports[0]).await, connect(ports[1]).await],
            tokens: Default::default(),
            seed: seed.unwrap_or(1),
            _servers: [etcd, quorate],
            _dir: dir,
        }
    }

    /// Sends a request to both. Keeps only the revision of each header, since the other fields always differ.
    pub(crate) async fn ask<Req: Request, Resp: Answer>(
        &self,
        method: &'static str,
        request: Req,
    ) -> [Outcome<Resp>; 2] {
        let [etcd, quorate] = &self.channels;
        let [token, own] = &self.tokens;
        let answers = tokio::join!(
            call_with_token::<_, Resp>(etcd, token, method, request.clone()),
            call_with_token::<_, Resp>(quorate, own, method, request)
        );
        [answers.0, answers.1].map(|answer| {
            let mut answer =
                answer.map_err(|error: Status| (error.code(), error.message().to_owned()))?;
            let revision = answer.header().unwrap_or_default().revision;
            *answer.header() = Some(pb::ResponseHeader { revision, ..Default::default() });
            Ok(answer)
        })
    }

    /// Sends a request to both, and compares the responses. Returns the response unless it is an error.
    pub(crate) async fn compare<Req: Request, Resp: Answer>(
        &self,
        method: &'static str,
        request: Req,
    ) -> Option<Resp> {
        let answers = self.ask(method, request.clone()).await;
        self.same(&request, answers)
    }

    /// Fails if the answers of etcd and Quorate to a request differ.
    #[track_caller]
    pub(crate) fn same<T: PartialEq + Debug>(
        &self,
        asked: &dyn Debug,
        [etcd, quorate]: [Outcome<T>; 2],
    ) -> Option<T> {
        assert_eq!(etcd, quorate, "etcd and then Quorate, asked {asked:#?} (seed {})", self.seed);
        quorate.ok()
    }
}

fn start_etcd(dir: &Path, port: u16) -> Process {
    let client = format!("http://127.0.0.1:{port}");
    let peer = format!("http://{}", free_address());
    let args = ["--listen-client-urls", &client, "--advertise-client-urls", &client];
    let peers = ["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer];
    let cluster = format!("default={peer}");
    let mut etcd = Command::new("etcd");
    etcd.args(args)
        .args(peers)
        .args(["--initial-cluster", &cluster, "--data-dir"])
        .arg(dir.join("etcd"));
    Process::spawn(etcd.stdout(Stdio::null()).stderr(Stdio::null()))
}
