//! Compares the keys and values that the members of an etcd have at one revision.
//!
//! It uses plain reads. etcd's own hash needs the rights of an administrator, is refused by learners, and depends on how
//! far each member has compacted.

use std::collections::BTreeSet;
use std::time::Duration;

use etcd_client::{Client, GetOptions, GetResponse, Member};
use sha2::{Digest, Sha256};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use super::members::list_of_any_member;
use super::{EtcdError, EtcdViews};
use crate::membership::{Agreement, EtcdMember, EtcdSurvey, MemberId};

/// A connection to one member.
#[derive(Clone)]
struct Witness {
    member: EtcdMember,
    client: Client,
    /// The prefix of the site's keys.
    prefix: String,
    /// True if the database is small, and this process may read all of it.
    shows_all: bool,
}

/// What each member is asked for.
#[derive(Clone, Copy)]
struct Question {
    revision: i64,
    /// False to compare only the site's keys.
    covers_all: bool,
}

/// The hash of what a member has.
struct Content {
    member: MemberId,
    hash: [u8; 32],
}

/// Compares the members that have answered the survey.
pub(super) async fn compare(etcd: &EtcdViews, survey: &EtcdSurvey) -> Agreement {
    let answering: Vec<EtcdMember> = survey.members.iter().filter(|member| member.answers).cloned().collect();
    if answering.len() < 2 {
        return Agreement::Equal;
    }
    let deadline = Instant::now() + COMPARE_TIME;
    let witnesses = connect_all(etcd, &answering).await;
    loop {
        let Some(question) = choose_question(&witnesses, survey.has_majority, deadline).await else {
            return Agreement::Unknown(etcd.unavailable(EtcdError("no member answers in time".into())));
        };
        let readings = witnesses.iter().map(|witness| witness.clone().content(question));
        let mut contents = Vec::new();
        let mut failures = Vec::new();
        for result in results_by(deadline, readings).await {
            match result {
                Ok(content) => contents.push(content),
                Err(error) => failures.push(EtcdError::from(error).0.to_string()),
            }
        }
        if failures.iter().any(|failure| failure.contains(COMPACTED)) && Instant::now() < deadline {
            continue;
        }
        let agreement = judge(survey, &contents);
        // A learner may be far behind.
        let is_read = |member: &EtcdMember| contents.iter().any(|content| content.member == member.id);
        let unread = answering.iter().find(|member| member.votes && !is_read(member));
        if let (Agreement::Equal, Some(unread)) = (&agreement, unread) {
            let reason = failures.first().map_or("it does not answer in time", String::as_str);
            let failure = format!("member {} cannot be compared: {reason}", unread.label());
            return Agreement::Unknown(etcd.unavailable(EtcdError(failure.into())));
        }
        return agreement;
    }
}

/// Connects to those of the `wanted` members that answer in time.
async fn connect_all(etcd: &EtcdViews, wanted: &[EtcdMember]) -> Vec<Witness> {
    let deadline = Instant::now() + CONNECT_TIME;
    let listed = timeout_at(deadline, list_of_any_member(etcd.clone())).await.ok().flatten().unwrap_or_default();
    let urls: BTreeSet<&String> = listed.iter().flat_map(Member::client_urls).chain(&etcd.endpoints.0).collect();
    let mut attempts = JoinSet::new();
    for url in urls {
        attempts.spawn(Witness::connect(etcd.clone(), url.clone(), wanted.to_vec()));
    }
    let mut witnesses: Vec<Witness> = Vec::new();
    while witnesses.len() < wanted.len()
        && let Ok(Some(ended)) = timeout_at(deadline, attempts.join_next()).await
    {
        if let Ok(Some(new)) = ended
            && witnesses.iter().all(|witness| witness.member.id != new.member.id)
        {
            witnesses.push(new);
        }
    }
    witnesses
}

/// Chooses the newest revision of any voter. Without a majority no member catches up, so it is the oldest one then.
async fn choose_question(witnesses: &[Witness], has_majority: bool, deadline: Instant) -> Option<Question> {
    let voters = witnesses.iter().filter(|witness| witness.member.votes).cloned();
    let readings = voters.map(|mut voter| async move { voter.revision(GetOptions::new().with_serializable()).await });
    let revisions = results_by(deadline, readings).await.into_iter().flatten();
    let revision = if has_majority { revisions.max() } else { revisions.min() };
    Some(Question { revision: revision?, covers_all: witnesses.iter().all(|witness| witness.shows_all) })
}

/// Runs tasks at once, and returns the results of those that end in time.
async fn results_by<T: Send + 'static>(
    deadline: Instant,
    tasks: impl Iterator<Item = impl Future<Output = T> + Send + 'static>,
) -> Vec<T> {
    let running: JoinSet<_> = tasks.map(|task| timeout_at(deadline, task)).collect();
    running.join_all().await.into_iter().flatten().collect()
}

/// Decides who is right. A learner has no say, as it may be a copy of the damaged member. One voter alone proves nothing.
fn judge(survey: &EtcdSurvey, contents: &[Content]) -> Agreement {
    if contents.iter().all(|content| content.hash == contents[0].hash) {
        return Agreement::Equal;
    }
    let hash_of = |member: &EtcdMember| Some(contents.iter().find(|content| content.member == member.id)?.hash);
    for content in contents {
        let agreeing = survey.voters().filter(|voter| hash_of(voter) == Some(content.hash)).count();
        if agreeing > 1 && 2 * agreeing > survey.voters().count() {
            let differs = |member: &&EtcdMember| hash_of(member).is_some_and(|hash| hash != content.hash);
            return Agreement::Outvoted(survey.members.iter().filter(differs).map(EtcdMember::label).collect());
        }
    }
    Agreement::Split
}

impl Witness {
    /// `None` unless one of the `wanted` members answers at this URL.
    async fn connect(etcd: EtcdViews, url: String, wanted: Vec<EtcdMember>) -> Option<Witness> {
        let mut client = etcd.connect_to(&url, false).await.ok()?;
        let count = GetOptions::new().with_serializable().with_count_only();
        let answer = client.get(etcd.key.as_str(), Some(count.clone())).await.ok()?;
        let id = MemberId(answer.header()?.member_id());
        let member = wanted.into_iter().find(|member| member.id == id)?;
        let is_small = client.status().await.is_ok_and(|status| status.db_size() <= SMALL_DATABASE_BYTES);
        let shows_all = is_small && client.get("", Some(count.with_all_keys())).await.is_ok();
        Some(Witness { member, client, prefix: etcd.key, shows_all })
    }

    async fn revision(&mut self, options: GetOptions) -> Result<i64, etcd_client::Error> {
        let answer = self.get(self.prefix.clone().into_bytes(), options).await?;
        Ok(answer.header().map_or(0, |header| header.revision()))
    }

    /// Reads the member's content, and lets it catch up if need be.
    async fn content(mut self, mut question: Question) -> Result<Content, etcd_client::Error> {
        match self.read(question).await {
            Err(error) if error.to_string().contains(NOT_REACHED) => {}
            read => return read,
        }
        if self.member.votes {
            // A member that is still behind after a linearizable read has lost writes.
            question.revision = question.revision.min(self.revision(GetOptions::new()).await?);
        } else {
            sleep(LEARNER_LAG).await;
        }
        self.read(question).await
    }

    async fn read(&mut self, question: Question) -> Result<Content, etcd_client::Error> {
        let mut from = if question.covers_all { vec![0] } else { self.prefix.clone().into_bytes() };
        // In ASCII, `0` follows the slash. For etcd, a zero byte is the end of all keys.
        let end = if question.covers_all { "\0".to_owned() } else { format!("{}0", self.prefix.trim_end_matches('/')) };
        let options = GetOptions::new().with_range(end).with_limit(PAGE_KEYS).with_revision(question.revision);
        let mut hash = Sha256::new_with_prefix(question.revision.to_le_bytes());
        loop {
            let page = self.get(from.clone(), options.clone().with_serializable()).await?;
            for pair in page.kvs() {
                hash.update(pair.create_revision().to_le_bytes());
                hash.update(pair.mod_revision().to_le_bytes());
                for bytes in [pair.key(), pair.value()] {
                    hash.update(bytes.len().to_le_bytes());
                    hash.update(bytes);
                }
            }
            match page.kvs().last() {
                // A damaged key may be out of order.
                Some(last) if page.more() && last.key() >= &from[..] => from = [last.key(), b"\0"].concat(),
                _ => return Ok(Content { member: self.member.id, hash: hash.finalize().into() }),
            }
        }
    }

    /// Fails if another member answers, as behind a proxy.
    async fn get(&mut self, key: Vec<u8>, options: GetOptions) -> Result<GetResponse, etcd_client::Error> {
        let mut keys = self.client.kv_client().max_decoding_message_size(PAGE_BYTES_MAX);
        let answer = keys.get(key, Some(options)).await?;
        if answer.header().is_none_or(|header| header.member_id() != self.member.id.0) {
            return Err(tonic::Status::unavailable("another member answers at its address").into());
        }
        Ok(answer)
    }
}

const COMPARE_TIME: Duration = Duration::from_millis(1600);
/// The part of that time after which the members that have answered are compared without the others.
const CONNECT_TIME: Duration = Duration::from_millis(1200);
const LEARNER_LAG: Duration = Duration::from_millis(20);
/// The size up to which all keys are compared. A larger etcd may be shared with other programs.
const SMALL_DATABASE_BYTES: i64 = 4 << 20;
const PAGE_KEYS: i64 = 2000;
/// Room for a page of the longest views.
const PAGE_BYTES_MAX: usize = 160 << 20;
/// etcd's words for a revision that a member no longer has.
const COMPACTED: &str = "has been compacted";
/// etcd's words for a revision that a member does not have yet.
const NOT_REACHED: &str = "future revision";
