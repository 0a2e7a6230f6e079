use super::*;

/// The start of every query.
const OLDEST: Timestamp = 1000;

/// Returns whether a read is complete. Each word of `sources` describes one source: its kind, state and any remarks.
///
/// Kinds: `m` is a member without a zone, `a` to `e` members in that zone, `s` a store gateway, `x` a sidecar.
/// States: `+` healthy; `!` failed; `~` its bucket listing is outdated, but it holds the queried range; `?` outdated,
/// so blocks may be missing.
/// Remarks: `n` zoned only since after the query's start; `o` another bucket; `p` a part of the bucket; `0` has never listed it;
/// `e` has found it empty; `1` to `3` its replica groups, `l` which it has only since after the query's start, `u` with
/// the earlier samples uploaded, or `q` about which it has made no promise.
fn is_complete(sources: &str, tolerance: FailureTolerance, unqueried: usize) -> bool {
    is_complete_after_loss(sources, tolerance, unqueried, None)
}

fn is_complete_after_loss(
    sources: &str,
    tolerance: FailureTolerance,
    unqueried: usize,
    lost_zone: Option<&Zone>,
) -> bool {
    let words = Vec::from_iter(sources.split(' ').map(str::as_bytes));
    let has = |word: &[u8], remark: u8| word[2..].contains(&remark);
    let zone = |word: &&[u8]| {
        let since = if has(word, b'n') { OLDEST + 1 } else { OLDEST };
        (word[0] <= b'e').then(|| Zone::new(char::from(word[0]).to_string(), since))
    };
    let status = |word: &&[u8]| {
        let mut status = BucketStatus::default();
        status
            .anchors
            .extend((!has(word, b'0') && !has(word, b'e')).then_some(u64::from(has(word, b'o'))));
        (status.is_whole, status.is_current) = (!has(word, b'p'), word[1] == b'+');
        status.warnings.extend((word[1] == b'?').then(|| "not listed".into()));
        (word[0] != b'x' && word[1] != b'!').then_some(status)
    };
    let (zones, statuses): (Vec<_>, Vec<_>) = words.iter().map(|word| (zone(word), status(word))).unzip();
    let names = Vec::from_iter((0..words.len()).map(|index| index.to_string()));
    let partners = Vec::from_iter(words.iter().map(|word| {
        let shares_group = |other: &[u8]| (b'1'..=b'3').any(|group| has(word, group) && has(other, group));
        let names = (names.iter().zip(&words)).filter(|(_, other)| shares_group(other));
        let names = names.map(|(name, _)| name.clone());
        let since = OLDEST + i64::from(has(word, b'l'));
        (shares_group(word) && !has(word, b'q')).then(|| Partners::new(names.collect(), since, has(word, b'u')))
    }));
    let report = |(index, word): (usize, &&[u8])| {
        let is_replica = word[0] <= b'm';
        let view = BucketView {
            id: u64::from(has(word, b'o')) + 2 * u64::from(has(word, b'p')) + 4 * u64::from(has(word, b'e')),
            is_all: !is_replica,
        };
        Report {
            member: is_replica.then(|| Member {
                index,
                zone: zones[index].as_ref(),
                name: Some(&names[index]),
                partners: partners[index].as_ref(),
            }),
            is_replica,
            has_failed: word[1] == b'!',
            view: (word[0] != b'x' && !has(word, b'0')).then_some(view),
            bucket: statuses[index].as_ref(),
            needs_blocks: false,
            holdings: None,
        }
    };
    let sources = Vec::from_iter(words.iter().enumerate().map(report));
    let read = Read {
        oldest: OLDEST,
        newest: Timestamp::MAX,
        replica_labels: &[],
        tolerance,
        lost_zone,
        unqueried,
        sources: &sources,
    };
    !read.lacks_members() && (0..sources.len()).all(|index| read.verdict(index) != Verdict::Gap)
}

fn tolerance(now: usize) -> FailureTolerance {
    FailureTolerance { now, thin: None }
}

#[test]
fn read_is_complete_only_if_replicas_zones_gateways_or_heads_cover_each_failure() {
    let table = [
        // Members without zones: only the number of failures matters.
        ("m+ m+ m+", 1, true),
        ("m+ m+ m!", 1, true),
        ("m+ m! m!", 1, false),
        ("m+ m+ m!", 0, false),
        ("m+ m+ m+ m! m!", 2, true),
        ("m+ m+ m+ m+ m! m!", 1, false),
        // Zones.
        ("a+ b+ c! a+ b+ c!", 1, true),
        ("a+ b+ c! a! b+ c!", 1, false),
        ("a+ b! c+ a! b+ c+", 1, false),
        ("a+ b+ c! a+ b+ c!", 0, false),
        ("a+ b+ c! a+ b+ c!n", 1, false),
        ("a+n b+n c! a+ b+ c!", 1, true),
        ("a+ b+ c+ d! e! d! e!", 2, true),
        ("a+ b+ c! c! m!", 1, false),
        // Replica groups.
        ("a!1 b+1 c+1 a+2 b!2 c+2 a+3 b+3 c!3", 1, true),
        ("a!1 b!1 c+1 a+2 b+2 c+2", 1, false),
        ("a!1 b+1 c+1 a+2 b!2 c+2", 0, false),
        ("a!12 b+1 c+1 b!2 c+2", 1, false),
        ("m!1 m!1 m+1 m+1 m+1 m!2 m!2 m+2 m+2 m+2", 2, true),
        ("a!1 b+1 c+1 a+2 b!2q c+2", 1, true),
        ("a!1q b+1 c+1 a+2 b!2q c+2", 1, false),
        // Samples from before the groups.
        ("a!1l b+1 c+1 a+2 b!2l c+2", 1, false),
        ("a!1lu b+1 c+1 a+2 b!2lu c+2", 1, true),
        ("a!1lu0 b+10 c+10 a+20 b!2lu0 c+20", 1, false),
        ("a!1lu b?1 c?1 a?2 b!2lu c?2", 1, false),
        // The bucket is unreachable for every source.
        ("m~ m~ m~", 1, true),
        ("m~ m~ m~", 0, true),
        ("m~ m~ m!", 1, true),
        ("m? m? m?", 1, false),
        ("m~ m~ m?", 1, true),
        ("m~ m~ m?", 0, false),
        ("m~ m! m?", 1, false),
        ("a~ b~ c! a~ b~ c?", 1, true),
        ("m~ m~ m~ s?", 1, true),
        ("m~ m~ m~ s?p", 1, true),
        ("m~ m~ m~ s?0", 1, false),
        ("m~e m~e m~e s?e", 1, true),
        ("m~ m~ m~ s?e", 1, false),
        ("s+ s?0", 0, false),
        ("m~ m~ m~ s!", 1, true),
        ("m~ m~ m~ s?o", 1, false),
        ("m? m? m? s?", 1, false),
        ("s?", 0, false),
        ("m?", 1, false),
        // The bucket is unreachable for only some sources.
        ("m+ m+ m?", 0, true),
        ("m+ m? m?", 0, true),
        ("m+ m! m?0", 1, true),
        ("m+ m+ m?o", 0, true),
        ("m+0 m+0 m?", 0, false),
        ("m? m? m? s+", 1, true),
        ("m? m? m? s+p", 1, false),
        ("m? m? m? s+o", 1, false),
        ("s+ s?", 0, true),
        ("s+p s?p", 0, true),
        ("s+p s?", 0, false),
        // Sources that are not ring members.
        ("s+ s!", 0, true),
        ("s! s!", 0, false),
        ("s+o s!", 0, false),
        ("m+ m+ m+ x!", 1, false),
    ];
    for (sources, may_fail, expected) in table {
        assert_eq!(
            is_complete(sources, tolerance(may_fail), 0),
            expected,
            "{sources}, {may_fail} spare"
        );
    }
}

#[test]
fn older_samples_with_fewer_copies_tolerate_fewer_failures() {
    let thin_until = |until| FailureTolerance {
        now: 1,
        thin: Some((until, 0)),
    };
    for sources in ["m+ m+ m!", "a+ b+ c! c!", "m~ m~ m?"] {
        assert!(is_complete(sources, thin_until(OLDEST), 0), "{sources}");
        assert!(!is_complete(sources, thin_until(OLDEST + 1), 0), "{sources}");
    }
}

#[test]
fn unqueried_members_each_count_as_a_separate_failure() {
    assert!(is_complete("a+ b+ c+", tolerance(1), 1));
    assert!(!is_complete("a+ b+ c+", tolerance(1), 2));
    assert!(!is_complete("a+ b+ c!", tolerance(1), 1));
}

#[test]
fn lost_disks_and_failed_members_in_the_same_zone_count_as_one_failure() {
    let thin = FailureTolerance {
        now: 1,
        thin: Some((OLDEST + 1, 0)),
    };
    let lost_since = |since| Zone::new("c".to_owned(), since);
    assert!(is_complete_after_loss(
        "a+ b+ c! a+ b+",
        thin,
        0,
        Some(&lost_since(OLDEST))
    ));
    assert!(!is_complete_after_loss(
        "a+ b+ c! a+ b+",
        thin,
        0,
        Some(&lost_since(OLDEST + 1))
    ));
    assert!(!is_complete_after_loss(
        "a! b+ c+ a+ b+",
        thin,
        0,
        Some(&lost_since(OLDEST))
    ));
}
