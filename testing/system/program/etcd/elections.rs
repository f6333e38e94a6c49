//! Random requests for elections, which etcd and Quorate must answer in the same way. Locks use the same queues.

use quorate_etcd::pb;
use quorate_etcd::pb::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use quorate_etcd::pb::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use quorate_protocol::seeded::SeededRng;

use super::both::Both;
use super::call;
use super::random::{LEASES, RandomRequests};

/// Waits until two candidates are queued for the election `name`.
async fn wait_for_two(both: &Both, name: &[u8]) {
    for channel in &both.channels {
        let key = [name, b"/"].concat();
        let range_end = [name, b"0"].concat();
        let range = pb::RangeRequest { key, range_end, count_only: true, ..Default::default() };
        loop {
            let method = "/etcdserverpb.KV/Range";
            let answer: pb::RangeResponse = call(channel, method, range.clone()).await.unwrap();
            if answer.count == 2 {
                break;
            }
        }
    }
}

async fn resign(both: &Both, leader: LeaderKey) {
    let request = ResignRequest { leader: Some(leader) };
    both.compare::<_, ResignResponse>("/v3electionpb.Election/Resign", request).await;
}

#[tokio::test]
async fn elections_and_locks_end_as_those_of_etcd() {
    let both = Both::start().await;
    let mut random = RandomRequests(SeededRng::new(both.seed));
    for id in 1..=LEASES {
        let request = pb::LeaseGrantRequest { ttl: 1_000, id };
        both.compare::<_, pb::LeaseGrantResponse>("/etcdserverpb.Lease/LeaseGrant", request).await;
    }
    let mut leaders: [Option<LeaderKey>; 2] = [None, None];
    for at in 0..400 {
        let which = random.below(2) as usize;
        let name = [b"red", b"sky"][which].to_vec();
        let lease = 1 + random.below(LEASES as u64) as i64;
        let value = format!("v{at}").into_bytes();
        match (random.below(5), leaders[which].clone()) {
            (0 | 1, leader) => {
                let request = CampaignRequest { name: name.clone(), lease, value };
                let method = "/v3electionpb.Election/Campaign";
                let campaign = both.ask::<_, CampaignResponse>(method, request.clone());
                let mut answers = match leader.filter(|leader| leader.lease != lease) {
                    None => campaign.await,
                    // The campaign waits until the leader resigns.
                    Some(leader) => {
                        let resigns = async {
                            wait_for_two(&both, &name).await;
                            resign(&both, leader).await;
                        };
                        tokio::join!(campaign, resigns).0
                    }
                };
                // etcd reports the revision at which the campaign started, and Quorate the one at which it was won.
                for answer in answers.iter_mut().flatten() {
                    answer.header = None;
                }
                let answer = both.same(&request, answers);
                leaders[which] = answer.unwrap().leader;
            }
            (2, Some(leader)) => {
                resign(&both, leader.clone()).await;
                leaders[which] = None;
                // Resign a second time, which changes nothing.
                resign(&both, leader).await;
            }
            (3, Some(mut leader)) => {
                // Sometimes use the key of an earlier leader.
                leader.rev -= i64::from(random.one_in(4));
                let request = ProclaimRequest { leader: Some(leader), value };
                both.compare::<_, ProclaimResponse>("/v3electionpb.Election/Proclaim", request)
                    .await;
            }
            (_, leader) => {
                let request = LeaderRequest { name: name.clone() };
                both.compare::<_, LeaderResponse>("/v3electionpb.Election/Leader", request).await;
                if leader.is_none() {
                    let request = LockRequest { name, lease };
                    let locked =
                        both.compare::<_, LockResponse>("/v3lockpb.Lock/Lock", request).await;
                    let request = UnlockRequest { key: locked.unwrap().key };
                    both.compare::<_, UnlockResponse>("/v3lockpb.Lock/Unlock", request).await;
                }
            }
        }
    }
}
