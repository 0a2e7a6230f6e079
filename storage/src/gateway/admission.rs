//! Admission control: limits concurrent large queries to bound the memory of their per-block read buffers.
//!
//! Large queries wait in arrival order; small ones never wait. Queriers that each hold a lease ("turn") at one store
//! while waiting at another could deadlock, so a lease lapses while its response is not being read or the bucket is
//! slow. Each lapse admits one more query.

use model::env::Clock;
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// What a block of a large question is taken to need of what queries may hold.
const BLOCK_BYTES: u64 = 16 << 10;

/// A turn lapses when its answer was not asked for more for so long.
const REST_MAX: Duration = Duration::from_millis(500);

/// It lapses as well when a piece of its answer takes so long.
const WORK_MAX: Duration = Duration::from_secs(15);

/// How often somebody who waits looks whether it is their turn.
const LOOK: Duration = Duration::from_millis(10);

/// What a large question does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Doing {
    Waiting,
    /// Makes a piece of its answer, since this time.
    Working(Duration),
    /// Its answer was given so far, at this time.
    Resting(Duration),
}

/// A question that waits for its turn or has it.
struct Question {
    /// How many blocks it reads.
    blocks: usize,
    doing: Doing,
}

impl Question {
    /// Whether it takes up a turn.
    fn is_at_work(&self, now: Duration) -> bool {
        match self.doing {
            Doing::Waiting => false,
            Doing::Working(since) => now.saturating_sub(since) < WORK_MAX,
            Doing::Resting(since) => now.saturating_sub(since) < REST_MAX,
        }
    }
}

/// The turns of one gateway. Clones share them.
#[derive(Clone)]
pub(super) struct Turns {
    clock: Arc<dyn Clock>,
    /// Blocks of questions that are answered at the same time; one with more is answered alone.
    blocks_max: usize,
    /// Large questions by their numbers, which ascend.
    questions: Arc<Mutex<(u64, BTreeMap<u64, Question>)>>,
}

/// A place among the large questions; it is given up when this is dropped.
pub(super) struct Turn {
    turns: Turns,
    number: u64,
}

impl Turns {
    /// Turns for queries that may hold `memory_bytes` together.
    pub(super) fn new(clock: Arc<dyn Clock>, memory_bytes: u64) -> Self {
        Self {
            clock,
            blocks_max: usize::try_from(memory_bytes / BLOCK_BYTES).unwrap_or(usize::MAX),
            questions: Arc::default(),
        }
    }

    /// Waits until it is the turn of a question over so many blocks.
    pub(super) async fn enter(&self, blocks: usize) -> Turn {
        let turn = self.queue(blocks);
        while !turn.is_due() {
            self.clock.sleep(LOOK).await;
        }
        turn.works();
        turn
    }

    fn queue(&self, blocks: usize) -> Turn {
        let mut questions = self.questions.lock();
        let number = questions.0;
        questions.0 += 1;
        let doing = Doing::Waiting;
        questions.1.insert(number, Question { blocks, doing });
        Turn {
            turns: self.clone(),
            number,
        }
    }
}

impl Turn {
    /// Whether nobody waits who came before, and there is room beside those at work.
    fn is_due(&self) -> bool {
        let now = self.turns.clock.monotonic();
        let questions = self.turns.questions.lock();
        let mut at_work = 0;
        for (number, question) in &questions.1 {
            if *number < self.number && question.doing == Doing::Waiting {
                return false;
            }
            at_work += if question.is_at_work(now) { question.blocks } else { 0 };
        }
        let own = questions.1.get(&self.number).map_or(0, |question| question.blocks);
        at_work == 0 || at_work + own <= self.turns.blocks_max
    }

    /// More of the answer is being made.
    pub(super) fn works(&self) {
        self.does(Doing::Working);
    }

    /// What there is of the answer was given.
    pub(super) fn rests(&self) {
        self.does(Doing::Resting);
    }

    fn does(&self, what: fn(Duration) -> Doing) {
        let now = self.turns.clock.monotonic();
        if let Some(question) = self.turns.questions.lock().1.get_mut(&self.number) {
            question.doing = what(now);
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.turns.questions.lock().1.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use model::env::testing::{Sleep, TestClock};

    #[test]
    fn large_questions_are_answered_one_after_the_other_in_their_order() {
        let turns = Turns::new(TestClock::with(0, Sleep::Yield), 150 * BLOCK_BYTES);
        let first = turns.enter(100).now_or_never().unwrap();
        let mut second = Box::pin(turns.enter(100));
        let mut third = Box::pin(turns.enter(100));
        for _ in 0..10 {
            assert!(second.as_mut().now_or_never().is_none());
            assert!(third.as_mut().now_or_never().is_none());
        }
        drop(first);
        assert!(third.as_mut().now_or_never().is_none(), "the second came before");
        let second = second.now_or_never().unwrap();
        assert!(third.as_mut().now_or_never().is_none());
        drop(second);
        drop(third.now_or_never().unwrap());
        assert!(turns.questions.lock().1.is_empty());
    }

    #[test]
    fn who_goes_away_while_waiting_is_not_waited_for() {
        let turns = Turns::new(TestClock::with(0, Sleep::Yield), 150 * BLOCK_BYTES);
        let first = turns.enter(100).now_or_never().unwrap();
        let (mut second, mut third) = (Box::pin(turns.enter(100)), Box::pin(turns.enter(100)));
        assert!(second.as_mut().now_or_never().is_none() && third.as_mut().now_or_never().is_none());
        drop((first, second));
        assert!(third.now_or_never().is_some());
    }

    #[test]
    fn a_turn_lapses_while_its_answer_is_not_asked_for_more() {
        let clock = TestClock::with(0, Sleep::Yield);
        let turns = Turns::new(clock.clone(), 150 * BLOCK_BYTES);
        let first = turns.enter(100).now_or_never().unwrap();
        first.rests();
        let mut second = Box::pin(turns.enter(100));
        assert!(second.as_mut().now_or_never().is_none());
        clock.advance(REST_MAX);
        let second = second.now_or_never().expect("the first rests for too long");
        // The first goes on when it is asked again, and the second is not stopped.
        first.works();
        let mut third = Box::pin(turns.enter(100));
        drop(first);
        assert!(third.as_mut().now_or_never().is_none());
        drop(second);
        assert!(third.now_or_never().is_some());
    }

    #[test]
    fn a_turn_that_gets_nowhere_lets_in_one_more_and_not_all() {
        let clock = TestClock::with(0, Sleep::Yield);
        let turns = Turns::new(clock.clone(), 0);
        let _stuck = turns.enter(100).now_or_never().unwrap();
        let (mut second, mut third) = (Box::pin(turns.enter(100)), Box::pin(turns.enter(100)));
        assert!(second.as_mut().now_or_never().is_none());
        clock.advance(WORK_MAX);
        let second = second.now_or_never().expect("the first got nowhere");
        assert!(third.as_mut().now_or_never().is_none());
        // However long it takes as a whole, the second gets on.
        for _ in 0..10 {
            clock.advance(WORK_MAX / 2);
            second.works();
            assert!(third.as_mut().now_or_never().is_none());
        }
        drop(second);
        assert!(third.now_or_never().is_some());
    }

    #[test]
    fn as_many_work_as_have_few_enough_blocks_together() {
        let turns = Turns::new(TestClock::with(0, Sleep::Yield), 1000 * BLOCK_BYTES);
        let enter = |blocks| turns.enter(blocks).now_or_never();
        let working: Vec<Turn> = [300, 300, 400].into_iter().filter_map(enter).collect();
        assert_eq!(working.len(), 3);
        assert!(enter(100).is_none());
        drop(working);
        // One that has too many by itself is answered alone.
        let _large = enter(5000).unwrap();
        assert!(enter(100).is_none());
    }
}
