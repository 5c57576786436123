//! Lists and changes the members of an etcd.

use std::time::Duration;

use etcd_client::{Client, Member, MemberAddOptions, StatusResponse};
use tokio::task::JoinSet;
use tokio::time::timeout;
use uuid::Uuid;

use super::{Endpoints, EtcdError, EtcdTls, EtcdViews};
use crate::ViewStoreError;
use crate::membership::{EtcdMember, EtcdSurvey, MemberId, Membership};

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

    fn add_learner(&mut self, peer_url: &str) -> Result<(), ViewStoreError> {
        self.change(async |client| client.member_add([peer_url], Some(MemberAddOptions::new().with_is_learner())).await)
    }

    fn promote(&mut self, member: MemberId) -> Result<(), ViewStoreError> {
        self.change(async |client| client.member_promote(member.0).await)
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
async fn list_of_any_member(etcd: EtcdViews) -> Option<Vec<Member>> {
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
    let mut questions = Vec::new();
    for member in &listed {
        questions.push(tokio::spawn(timeout(STATUS_TIME, status_of(etcd.clone(), member.clone()))));
    }
    let mut members = Vec::new();
    for (member, question) in listed.iter().zip(questions) {
        let status = match question.await {
            Ok(Ok(status)) => status,
            _ => None,
        };
        let errors = status.iter().flat_map(StatusResponse::errors);
        let is_cut_off = has_majority && status.as_ref().is_some_and(|status| status.leader() == NO_LEADER);
        members.push(EtcdMember {
            id: MemberId(member.id()),
            name: Some(member.name().to_owned()).filter(|name| !name.is_empty()),
            peer_url: member.peer_urls().first().cloned().unwrap_or_default(),
            votes: !member.is_learner(),
            answers: status.is_some() && !is_cut_off,
            is_cut_off,
            alarms: errors.filter(|error| error.contains("alarm")).cloned().collect(),
        });
    }
    members.sort_by(|one, other| one.name.cmp(&other.name));
    members
}

/// The status of a member. `None` unless that member answers at its URL.
async fn status_of(etcd: EtcdViews, member: Member) -> Option<StatusResponse> {
    let url = member.client_urls().first()?;
    let mut client = etcd.connect_to(url, false).await.ok()?;
    let status = client.status().await.ok()?;
    let is_that_member = status.header()?.member_id() == member.id();
    is_that_member.then_some(status)
}

const NO_LEADER: u64 = 0;
const LIST_TIME: Duration = Duration::from_millis(1500);
const STATUS_TIME: Duration = Duration::from_millis(1500);
/// The revision of an etcd in which nothing was ever stored.
const FIRST_REVISION: i64 = 1;
