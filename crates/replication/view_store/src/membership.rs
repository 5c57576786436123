//! The members of an etcd, as its own API lists and changes them.

use crate::ViewStoreError;
use crate::dump::Database;

/// The way to the list of an etcd's members.
pub trait Membership: Send {
    /// Lists the members, and asks each for its condition. Ends within three seconds, also without a majority.
    fn survey(&mut self) -> Result<EtcdSurvey, ViewStoreError>;

    /// Compares the data of the members that have answered a survey, at one revision. Ends within two seconds.
    fn compare(&mut self, survey: &EtcdSurvey) -> Agreement;

    /// Adds a member that does not vote. A learner that never starts costs no majority.
    fn add_learner(&mut self, peer_url: &str) -> Result<(), ViewStoreError>;

    /// Lets a learner vote. etcd refuses until the learner has caught up.
    fn promote(&mut self, member: MemberId) -> Result<(), ViewStoreError>;

    /// Gives a voter another address. A learner would [lack its vote](EtcdMember::lacks_vote) for good.
    fn set_peer_url(&mut self, member: MemberId, peer_url: &str) -> Result<(), ViewStoreError>;

    /// Removes a member for good.
    fn remove(&mut self, member: MemberId) -> Result<(), ViewStoreError>;

    /// Whether any key was ever stored in this etcd, by any program.
    fn was_used(&mut self) -> Result<bool, ViewStoreError>;

    /// The way to the content of this etcd.
    fn database(&self) -> Box<dyn Database>;
}

/// The members of an etcd at one time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EtcdSurvey {
    pub members: Vec<EtcdMember>,
    /// True if a majority has confirmed the list. Otherwise the list is what one member knows.
    pub has_majority: bool,
}

/// Whether the members of an etcd have the same data.
#[derive(Debug)]
pub enum Agreement {
    /// No two members that answer differ. A learner that has not caught up is left out.
    Equal,
    /// The [labels](EtcdMember::label) of the members that a majority of the voters, and at least two, contradict.
    Outvoted(Vec<String>),
    /// Members differ, and no such majority agrees.
    Split,
    /// A voter that has answered the survey could not be read, and the others do not differ.
    Unknown(ViewStoreError),
}

/// The number by which etcd knows a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberId(pub u64);

/// A member of an etcd, and what the member has answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EtcdMember {
    pub id: MemberId,
    /// `None` until the member has started once.
    pub name: Option<String>,
    /// The URL at which the other members reach it.
    pub peer_url: String,
    /// False for a member that etcd lists as a learner.
    pub votes: bool,
    /// True for a member that etcd lists as a voter, while Raft gives it no vote.
    pub lacks_vote: bool,
    /// The members to which a voter is connected. `None` if that is not known, as of an etcd without TLS.
    pub peers: Option<Vec<MemberId>>,
    /// False also for a member that is cut off.
    pub answers: bool,
    /// True for a member that runs, and has no leader although the others have one.
    pub is_cut_off: bool,
    /// The member's alarms, such as `NOSPACE`, in etcd's words.
    pub alarms: Vec<String>,
}

impl EtcdSurvey {
    /// The members that vote.
    pub fn voters(&self) -> impl Iterator<Item = &EtcdMember> {
        self.members.iter().filter(|member| member.has_vote())
    }
}

impl EtcdMember {
    /// Whether the member counts for a majority.
    pub fn has_vote(&self) -> bool {
        self.votes && !self.lacks_vote
    }

    /// Whether two members answer, and each says that it has no connection to the other. Raft needs only one direction.
    pub fn is_apart_from(&self, other: &EtcdMember) -> bool {
        let misses = |one: &EtcdMember, id| one.answers && one.peers.as_ref().is_some_and(|peers| !peers.contains(id));
        misses(self, &other.id) && misses(other, &self.id)
    }

    /// The member's name, or its URL until it has started.
    pub fn label(&self) -> String {
        self.name.clone().unwrap_or_else(|| self.peer_url.clone())
    }
}
