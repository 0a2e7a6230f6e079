//! Go's seeded `math/rand` generator, which Thanos uses to draw a tenant's shard.
//!
//! Go has frozen this algorithm: an additive lagged Fibonacci generator, `y[k] = y[k-607] + y[k-273]` on 64 bits. A
//! seed produces the first 607 words, each XORed with a constant. Go ships these constants as a table. They are the
//! generator's state after 7.8e12 steps from seed 1, and since the recurrence is linear, this module computes them
//! rather than copying them.

use std::sync::LazyLock;

/// Number of words of state, and the longer lag.
const LEN: usize = 607;

/// The shorter lag of the recurrence.
const TAP: usize = 273;

/// Number of steps from seed 1 to the state that provides the constants.
const STEPS: u64 = 7_800_000_000_000;

type Words = [u64; LEN];

/// A generator equivalent to Go's `rand.NewSource`.
pub(super) struct GoRandom {
    words: Box<Words>,
    /// Index in `words` of the word that was last updated.
    feed: usize,
    /// Index in `words` of the word that was last added to the one at `feed`.
    tap: usize,
}

impl GoRandom {
    /// Creates the generator for `seed`.
    pub(super) fn new(seed: i64) -> Self {
        static CONSTANTS: LazyLock<Box<Words>> = LazyLock::new(|| advance(&seed_words(1, [20, 10]), STEPS));
        let mut words = seed_words(seed, [40, 20]);
        for (word, constant) in words.iter_mut().zip(CONSTANTS.iter()) {
            *word ^= constant;
        }
        Self {
            words,
            feed: LEN - TAP,
            tap: 0,
        }
    }

    /// Returns the next number, like Go's `Uint64`.
    pub(super) fn next_u64(&mut self) -> u64 {
        self.feed = (self.feed + LEN - 1) % LEN;
        self.tap = (self.tap + LEN - 1) % LEN;
        let next = self.words[self.feed].wrapping_add(self.words[self.tap]);
        self.words[self.feed] = next;
        next
    }
}

/// Expands a seed into the initial words. Each word XORs three outputs of a Lehmer generator, the first two shifted
/// left by `shifts`.
fn seed_words(seed: i64, shifts: [u32; 2]) -> Box<Words> {
    const MODULUS: i64 = (1 << 31) - 1;
    let mut x = match seed % MODULUS {
        0 => 89_482_311,
        negative if negative < 0 => (negative + MODULUS) as u64,
        positive => positive as u64,
    };
    let mut next = || {
        x = 48_271 * x % MODULUS as u64;
        x
    };
    for _ in 0..20 {
        next();
    }
    let mut words = Box::new([0; LEN]);
    for word in words.iter_mut() {
        *word = (next() << shifts[0]) ^ (next() << shifts[1]) ^ next();
    }
    words
}

/// Returns the state index of sequence element `k`. Negative `k` are the seed words.
fn slot(k: i64) -> usize {
    (LEN as i64 - TAP as i64 - 1 - k).rem_euclid(LEN as i64) as usize
}

/// Returns the state after `steps` outputs. Reducing x^steps by the recurrence, x^607 = x^334 + 1, gives a polynomial
/// of degree below 607. Element k + steps is the dot product of its coefficients with the elements from k on.
fn advance(words: &Words, steps: u64) -> Box<Words> {
    let mut numbers: Vec<u64> = (0..LEN).map(|index| words[slot(index as i64 - LEN as i64)]).collect();
    for index in LEN..2 * LEN {
        numbers.push(numbers[index - LEN].wrapping_add(numbers[index - TAP]));
    }
    let coefficients = power_of_x(steps);
    let mut advanced = Box::new([0; LEN]);
    for index in 0..LEN {
        let terms = coefficients.iter().zip(&numbers[index..]);
        let number = terms.fold(0_u64, |sum, (coefficient, number)| {
            sum.wrapping_add(coefficient.wrapping_mul(*number))
        });
        advanced[slot(steps as i64 + index as i64 - LEN as i64)] = number;
    }
    advanced
}

/// Returns x^exponent modulo x^607 - x^334 - 1, by repeated squaring.
fn power_of_x(exponent: u64) -> Box<Words> {
    let mut power = Box::new([0; LEN]);
    power[0] = 1;
    for bit in (0..u64::BITS - exponent.leading_zeros()).rev() {
        power = square(&power);
        if exponent >> bit & 1 == 1 {
            power.rotate_right(1);
            // The rotation moved the highest coefficient to degree 0. Since x^607 = x^334 + 1, add it to degree 334
            // too.
            power[LEN - TAP] = power[LEN - TAP].wrapping_add(power[0]);
        }
    }
    power
}

fn square(polynomial: &Words) -> Box<Words> {
    let mut product = vec![0_u64; 2 * LEN];
    for (shift, &factor) in polynomial.iter().enumerate() {
        for (sum, &coefficient) in product[shift..].iter_mut().zip(polynomial) {
            *sum = sum.wrapping_add(factor.wrapping_mul(coefficient));
        }
    }
    for degree in (LEN..2 * LEN).rev() {
        let coefficient = product[degree];
        product[degree - LEN] = product[degree - LEN].wrapping_add(coefficient);
        product[degree - TAP] = product[degree - TAP].wrapping_add(coefficient);
    }
    let mut reduced = Box::new([0; LEN]);
    reduced.copy_from_slice(&product[..LEN]);
    reduced
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jumping_the_generator_ahead_gives_the_same_state_as_single_steps() {
        for steps in [0_u64, 1, 2, 272, 273, 606, 607, 608, 5000] {
            let mut walked = GoRandom {
                words: seed_words(7, [20, 10]),
                feed: LEN - TAP,
                tap: 0,
            };
            for _ in 0..steps {
                walked.next_u64();
            }
            assert_eq!(
                *advance(&seed_words(7, [20, 10]), steps),
                *walked.words,
                "{steps} steps"
            );
        }
    }

    /// The outputs of `rand.New(rand.NewSource(seed)).Uint64()` in Go. Seed 1 is the default seed of older Go versions.
    #[test]
    fn output_matches_go_math_rand() {
        let mut one = GoRandom::new(1);
        assert_eq!(
            [one.next_u64(), one.next_u64()],
            [0x4d65_8221_07fc_fd52, 0x7862_9a0f_5f3f_164f]
        );
        let mut tenant = GoRandom::new(-3_162_216_497_309_240_828);
        assert_eq!(
            [tenant.next_u64(), tenant.next_u64()],
            [0x3583_36cc_fd48_24cf, 0x5974_5ad0_1160_7061]
        );
    }
}
