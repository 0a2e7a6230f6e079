//! The defaults that follow from who founded a bucket, and a default compactor beside others.

use super::world::{DAY, HOUR, World};
use crate::{
    block::BlockFormat::{self, Columnar, Thanos},
    bucket::Ownership,
    compact::{Periods, Report, Scope, StandDown},
};
use futures::executor::block_on;
use model::env::memory::MemoryFs;
use std::{collections::HashSet, time::Duration};

fn founded() -> World {
    let world = World::new();
    block_on(Ownership::found(&*world.bucket, [1].into())).unwrap();
    world
}

/// Runs a pass of the default compactor whose work directory is on `fs`.
fn default_pass(world: &mut World, fs: &MemoryFs) -> Report {
    world.settings.is_default = true;
    let report = block_on(world.compactor(world.bucket.clone(), fs).run_once(&|_| {})).unwrap();
    world.settings.is_default = false;
    report
}

fn formats(world: &World) -> Vec<BlockFormat> {
    Vec::from_iter(HashSet::<_>::from_iter(world.blocks().iter().map(|meta| meta.format())))
}

#[test]
fn only_a_founded_bucket_is_columnar_by_default() {
    for (world, expected) in [(World::new(), Thanos), (founded(), Columnar)] {
        world.upload_copy(0, 0);
        let before = world.query("t");
        world.compact();
        assert_eq!((formats(&world), world.query("t")), (vec![expected], before));
    }
}

#[test]
fn bucket_stays_readable_by_thanos_after_its_blocks_and_the_setting_are_gone() {
    for is_written in [true, false] {
        let mut world = founded();
        world.upload_copy(0, 0);
        let mut meta = world.blocks().remove(0);
        if is_written {
            meta.thanos.as_mut().unwrap().version = 0;
            world.put(meta.ulid, "meta.json", meta.to_json());
        } else {
            world.settings.block_format = Some(Thanos);
        }
        world.upload_copy(2, 0);
        world.compact();
        world.settings.block_format = None;
        world.upload_copy(48, 0);
        world.compact();
        assert!(world.blocks().iter().all(|block| block.ulid != meta.ulid));
        assert_eq!(formats(&world), [Thanos]);
        world.settings.block_format = Some(Columnar);
        world.compact();
        assert_eq!(formats(&world), [Columnar]);
    }
}

#[test]
fn default_compactors_share_a_bucket_and_stand_down_for_a_day_after_an_explicit_one() {
    let (mut world, disks) = (founded(), [MemoryFs::new(), MemoryFs::new()]);
    world.upload_copy(0, 0);
    assert_eq!(default_pass(&mut world, &disks[0]).downsampled, 2);
    world.upload_copy(0, 1);
    assert_eq!(default_pass(&mut world, &disks[1]).compacted, 1);
    world.upload_copy(0, 2);
    assert_eq!(world.compact().compacted, 1);
    world.upload_copy(0, 3);
    assert!(matches!(
        default_pass(&mut world, &disks[0]).stood_down,
        Some(StandDown::RecentBlock(_))
    ));
    world.clock.set(21 * DAY + HOUR);
    assert_eq!(default_pass(&mut world, &disks[0]).compacted, 1);
}

#[test]
fn default_compactor_takes_back_only_its_own_expiry() {
    let days = |days: u64| {
        let period = Duration::from_secs(days * 86_400);
        Periods {
            raw: period,
            five_minutes: period,
            one_hour: period,
        }
    };
    for (author, restored) in [("itself", 1), ("another default", 0), ("explicit", 0), ("tool", 0)] {
        let (mut world, own) = (World::new(), MemoryFs::new());
        (world.settings.retention.default, world.settings.delete_delay) = (days(5), Duration::from_secs(3600));
        world.settings.scope = if author == "tool" { Scope::Retention } else { Scope::All };
        world.upload_copy(0, 0);
        let report = match author {
            "itself" => default_pass(&mut world, &own),
            "another default" => default_pass(&mut world, &MemoryFs::new()),
            _ => world.compact(),
        };
        assert_eq!(report.expired, 1);
        (world.settings.retention.default, world.settings.scope) = (days(90), Scope::All);
        assert_eq!(default_pass(&mut world, &own).restored, restored, "{author}");
        assert_eq!(world.compact().restored, 1 - restored, "{author}");
    }
}
