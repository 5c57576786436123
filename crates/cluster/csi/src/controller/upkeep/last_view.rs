//! The end of a destroyed volume's history, in a form that is short enough for a list of thousands.

use std::fmt;

use uuid::Uuid;

use model::{History, Reign, Shown, View, ViewNumber};

/// The number of a view, that of the last recovery, and the last writers, as in `12 0 3:9f2b8c11 12:`.
///
/// Of each attachment id, only the last 32 bits are kept.
#[derive(Debug, PartialEq, Eq)]
pub struct LastView {
    number: ViewNumber,
    history: History,
}

impl LastView {
    pub fn of(view: &View) -> LastView {
        let all = &view.history.reigns;
        let last = &all[all.len().saturating_sub(REIGNS_MAX)..];
        let reigns = last.iter().map(|reign| Reign { attachment: shortened(reign.attachment), ..*reign }).collect();
        LastView {
            number: view.number,
            history: History { recovered: view.history.recovered, reigns, ..History::default() },
        }
    }

    pub fn parse(text: &str) -> Option<LastView> {
        let mut words = text.split(' ');
        let number = parse_number(words.next()?)?;
        let recovered = parse_number(words.next()?)?;
        let reigns = words.map(parse_reign).collect::<Option<_>>()?;
        Some(LastView { number, history: History { recovered, reigns, ..History::default() } })
    }

    /// Whether a recovery with this number has come after the deletion.
    pub fn is_undone_by(&self, recovered: ViewNumber) -> bool {
        recovered > self.history.recovered
    }

    /// As [`View::is_contradicted_by`].
    pub fn is_contradicted_by(&self, shown: Shown) -> bool {
        shown.accepted > self.number
            || self.history.is_foreign(Shown { attachment: shortened(shown.attachment), ..shown })
    }
}

impl fmt::Display for LastView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.number, self.history.recovered)?;
        for reign in &self.history.reigns {
            write!(f, " {}:", reign.from)?;
            if let Some(attachment) = reign.attachment {
                write!(f, "{:x}", attachment.as_u128())?;
            }
        }
        Ok(())
    }
}

fn shortened(attachment: Option<Uuid>) -> Option<Uuid> {
    attachment.map(|id| Uuid::from_u128(id.as_u128() & u128::from(u32::MAX)))
}

fn parse_number(word: &str) -> Option<ViewNumber> {
    word.parse().ok().map(ViewNumber)
}

fn parse_reign(word: &str) -> Option<Reign> {
    let (from, writer) = word.split_once(':')?;
    let attachment = match writer {
        "" => None,
        _ => Some(Uuid::from_u128(u128::from_str_radix(writer, 16).ok()?)),
    };
    Some(Reign { from: parse_number(from)?, attachment })
}

const REIGNS_MAX: usize = 9;

#[cfg(test)]
mod tests {
    use model::{Member, MemberState};

    use super::*;

    #[test]
    fn noted_view_judges_copies_as_the_whole_view_does() {
        let writers = [1, 2, 3].map(|id| Some(Uuid::from_u128(id << 100 | id)));
        let mut view = View { number: ViewNumber(8), ..View::example([Member::example("a", MemberState::Behind)]) };
        view.history.begin(ViewNumber(2), writers[0]);
        view.history.recovered = ViewNumber(4);
        view.history.begin(ViewNumber(5), writers[1]);
        let deleted = view.deleted(view.number);
        let noted = LastView::parse(&LastView::of(&deleted).to_string()).unwrap();
        assert_eq!(noted.to_string(), "9 4 2:1 5:2 9:");
        for accepted in (1..12).map(ViewNumber) {
            for shown in writers.map(|attachment| Shown { accepted, attachment }) {
                assert_eq!(noted.is_contradicted_by(shown), deleted.is_contradicted_by(shown), "{shown:?}");
            }
        }
    }
}
