//! Shortens a story that fails.

use std::time::Instant;

use crate::step::Step;
use crate::story::Story;

/// Leaves steps out for as long as the story still fails, until no step can go or the deadline has passed.
///
/// A trial takes minutes, so the likeliest one comes first: without the faults before the last round.
pub fn shrink(mut story: Story, deadline: Instant, mut fails: impl FnMut(&Story) -> bool) -> Story {
    let mut try_shorter = |story: &mut Story, mut shorter: Story| {
        shorter.drop_impossible_steps();
        let is_better = shorter != *story && Instant::now() < deadline && fails(&shorter);
        if is_better {
            *story = shorter;
        }
        is_better
    };
    let calm = without_earlier_faults(&story);
    try_shorter(&mut story, calm);

    let mut length = story.steps.len();
    while length > 1 {
        length = length.div_ceil(2);
        let mut start = 0;
        while start < story.steps.len() {
            let mut shorter = story.clone();
            shorter.steps.drain(start..story.steps.len().min(start + length));
            if !try_shorter(&mut story, shorter) {
                start += length;
            }
        }
    }
    story
}

fn without_earlier_faults(story: &Story) -> Story {
    let before_last_step = &story.steps[..story.steps.len().saturating_sub(1)];
    let last_round = before_last_step.iter().rposition(|step| *step == Step::Settle).unwrap_or(0);
    let mut steps = Vec::new();
    for step in &story.steps[..last_round] {
        match step {
            Step::Fault(_) | Step::Wait { .. } | Step::Probe | Step::Mend | Step::Audit => {}
            Step::During { step, .. } => steps.push(Step::clone(step)),
            step => steps.push(step.clone()),
        }
    }
    steps.extend_from_slice(&story.steps[last_round..]);
    Story { setup: story.setup.clone(), steps }
}

#[test]
fn shortened_story_keeps_the_failing_step_and_what_it_needs() {
    use crate::author;
    use crate::step::VmEvent;

    let story = author::story(author::setup(1), 20);
    let boots = |story: &Story| story.steps.iter().any(|step| matches!(step, Step::Vm { does: VmEvent::Boot(_), .. }));
    let short = shrink(story.clone(), Instant::now() + support::PATIENCE, boots);
    assert!(boots(&short) && (2..=5).contains(&short.steps.len()), "{short}");
    assert_eq!(shrink(story.clone(), Instant::now(), boots), story, "no trial begins after the deadline");
}
