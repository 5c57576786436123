//! Lists and changes the members of an etcd.

use std::collections::BTreeSet;
use std::time::Duration;

use etcd_client::{Client, GetOptions, Member, MemberAddOptions};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};
use uuid::Uuid;

use super::database::EtcdDatabase;
use super::gauges::Gauges;
use super::{Endpoints, EtcdError, EtcdTls, EtcdViews, compare, is_refusal};
use crate::ViewStoreError;
use crate::dump::Database;
use crate::membership::{Agreement, EtcdMember, EtcdSurvey, MemberId, Membership};

/// The members of the etcd that has a site's views.
pub struct EtcdMembers {
    /// The way to etcd. Its own key is that of no volume.
    etcd: EtcdViews,
}

impl EtcdMembers {
    /// `prefix` is that of the site's keys, which this process may read.
    pub fn new(endpoints: Endpoints, tls: EtcdTls, prefix: &str) -> EtcdMembers {
        let mut etcd = EtcdViews::new(endpoints, tls, prefix, Uuid::nil(), Duration::ZERO);
        etcd.key = format!("{}/", prefix.trim_end_matches('/'));
        EtcdMembers { etcd }
    }

    /// Sends a request that changes the members.
    fn change<T>(
        &mut self,
        request: impl AsyncFnOnce(&mut Client) -> Result<T, etcd_client::Error>,
    ) -> Result<(), ViewStoreError> {
        self.etcd.run(async |etcd| {
            let (mut client, _) = etcd.reach().await?;
            match request(&mut client).await {
                Ok(_) => Ok(()),
                Err(error) => Err(ViewStoreError::MembersKept { source: EtcdError::from(error).0 }),
            }
        })
    }
}

impl Membership for EtcdMembers {
    fn survey(&mut self) -> Result<EtcdSurvey, ViewStoreError> {
        self.etcd.run(async |etcd| {
            let first_answer = tokio::spawn(timeout(LIST_TIME, list_of_any_member(etcd.clone())));
            let confirmed = match timeout(LIST_TIME, confirmed_list(etcd)).await {
                Ok(confirmed) => confirmed,
                Err(_) => Err(etcd.unavailable(EtcdError("no member answers in time".into()))),
            };
            let has_majority = confirmed.is_ok();
            let listed = match confirmed {
                Ok(listed) => listed,
                Err(error) => match first_answer.await {
                    Ok(Ok(Some(listed))) => listed,
                    _ => return Err(error),
                },
            };
            Ok(EtcdSurvey { members: ask_each(etcd, listed, has_majority).await, has_majority })
        })
    }

    fn compare(&mut self, survey: &EtcdSurvey) -> Agreement {
        self.etcd.run(async |etcd| Ok(compare::compare(etcd, survey).await)).unwrap_or_else(Agreement::Unknown)
    }

    fn add_learner(&mut self, peer_url: &str) -> Result<(), ViewStoreError> {
        self.change(async |client| client.member_add([peer_url], Some(MemberAddOptions::new().with_is_learner())).await)
    }

    fn promote(&mut self, member: MemberId) -> Result<(), ViewStoreError> {
        self.change(async |client| client.member_promote(member.0).await)
    }

    fn set_peer_url(&mut self, member: MemberId, peer_url: &str) -> Result<(), ViewStoreError> {
        self.change(async |client| client.member_update(member.0, [peer_url.to_owned()]).await)
    }

    fn database(&self) -> Box<dyn Database> {
        Box::new(EtcdDatabase(self.etcd.clone()))
    }

    fn remove(&mut self, member: MemberId) -> Result<(), ViewStoreError> {
        self.change(async |client| client.member_remove(member.0).await)
    }

    fn was_used(&mut self) -> Result<bool, ViewStoreError> {
        self.etcd.run(async |etcd| {
            let (mut client, _) = etcd.reach().await?;
            let status = client.status().await.map_err(|error| etcd.failed(error))?;
            Ok(status.header().is_none_or(|header| header.revision() > FIRST_REVISION))
        })
    }
}

/// Lists the members as the majority knows them. etcd 3.4 answers from what one member has applied. So a linearizable
/// read comes first, after which that member has applied all earlier changes.
async fn confirmed_list(etcd: &mut EtcdViews) -> Result<Vec<Member>, ViewStoreError> {
    let (mut client, _) = etcd.reach().await?;
    let answer = client.member_list().await.map_err(|error| etcd.failed(error))?;
    Ok(answer.members().to_vec())
}

/// Lists the members as the endpoint that answers first knows them.
pub(super) async fn list_of_any_member(etcd: EtcdViews) -> Option<Vec<Member>> {
    let mut attempts = JoinSet::new();
    for url in etcd.endpoints.0.clone() {
        let etcd = etcd.clone();
        attempts.spawn(async move {
            let mut client = etcd.connect_to(&url, false).await.ok()?;
            let answer = client.member_list().await.ok()?;
            Some(answer.members().to_vec())
        });
    }
    while let Some(ended) = attempts.join_next().await {
        if let Ok(Some(listed)) = ended {
            return Some(listed);
        }
    }
    None
}

/// Asks all members for their status at once. The result is sorted by name.
async fn ask_each(etcd: &EtcdViews, listed: Vec<Member>, has_majority: bool) -> Vec<EtcdMember> {
    // A member may advertise a URL that this host cannot reach, or none that it can.
    let advertised = listed.iter().flat_map(Member::client_urls);
    let urls: BTreeSet<&String> = advertised.chain(&etcd.endpoints.0).collect();
    let mut questions = JoinSet::new();
    let voters: Vec<u64> = listed.iter().filter(|member| !member.is_learner()).map(Member::id).collect();
    // The only voter has a vote. Without a majority, no member can confirm that it has none.
    let doubted = if has_majority && voters.len() > 1 { voters } else { Vec::new() };
    for url in urls {
        questions.spawn(condition_at(etcd.clone(), url.clone(), doubted.clone()));
    }
    let mut conditions: Vec<Condition> = Vec::new();
    while let Some(answer) = questions.join_next().await {
        conditions.extend(answer.ok().flatten());
        if listed.iter().all(|member| conditions.iter().any(|condition| condition.member == member.id())) {
            break;
        }
    }
    let mut members = Vec::new();
    for member in &listed {
        let status = conditions.iter().find(|condition| condition.member == member.id());
        let errors = status.iter().flat_map(|condition| &condition.errors);
        let is_cut_off = has_majority && status.is_some_and(|condition| condition.lacks_leader);
        members.push(EtcdMember {
            id: MemberId(member.id()),
            name: Some(member.name().to_owned()).filter(|name| !name.is_empty()),
            peer_url: member.peer_urls().first().cloned().unwrap_or_default(),
            votes: !member.is_learner(),
            lacks_vote: status.is_some_and(|condition| condition.gauges.is_learner),
            peers: status.and_then(|condition| condition.gauges.peers.clone()),
            answers: status.is_some() && !is_cut_off,
            is_cut_off,
            alarms: errors.filter(|error| error.contains("alarm")).cloned().collect(),
        });
    }
    members.sort_by(|one, other| one.name.cmp(&other.name));
    members
}

/// What a member says of itself.
struct Condition {
    member: u64,
    lacks_leader: bool,
    gauges: Gauges,
    errors: Vec<String>,
}

/// The condition of the member that answers at a URL. A member among `doubted` is also asked for its gauges.
async fn condition_at(etcd: EtcdViews, url: String, doubted: Vec<u64>) -> Option<Condition> {
    let deadline = Instant::now() + STATUS_TIME;
    let mut client = timeout_at(deadline, etcd.connect_to(&url, false)).await.ok()?.ok()?;
    let mut condition = timeout_at(deadline, status_of(&etcd, &mut client)).await.ok()??;
    if doubted.contains(&condition.member) {
        condition.gauges = timeout_at(deadline, Gauges::of_voter(&etcd, &url, client)).await.unwrap_or_default();
    }
    Some(condition)
}

async fn status_of(etcd: &EtcdViews, client: &mut Client) -> Option<Condition> {
    match client.status().await {
        Ok(status) => Some(Condition {
            member: status.header()?.member_id(),
            lacks_leader: status.leader() == NO_LEADER,
            gauges: Gauges::default(),
            errors: status.errors().to_vec(),
        }),
        // Some releases of etcd tell their status only to administrators.
        Err(error) if is_refusal(&error) || error.to_string().contains("permission denied") => {
            let answer = client.get(etcd.key.as_str(), Some(GetOptions::new().with_serializable())).await.ok()?;
            Some(Condition {
                member: answer.header()?.member_id(),
                lacks_leader: false,
                gauges: Gauges::default(),
                errors: Vec::new(),
            })
        }
        Err(_) => None,
    }
}

const NO_LEADER: u64 = 0;
const LIST_TIME: Duration = Duration::from_millis(1500);
const STATUS_TIME: Duration = Duration::from_millis(1500);
/// The revision of an etcd in which nothing was ever stored.
const FIRST_REVISION: i64 = 1;
