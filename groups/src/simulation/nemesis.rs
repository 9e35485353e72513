//! Injects faults, which may overlap, and ends each after its time.

use std::rc::Rc;

use corering_engine::runtime::peers::NodeId;
use corering_simulator::{CrashKind, Fault, FaultRule, Faults, Phase, Trigger};

use super::cluster::{Cluster, MS};

const DISK_ERRORS: [Fault; 5] =
    [Fault::WriteError, Fault::SyncError, Fault::SyncDirError, Fault::NameError, Fault::NoSpace];

enum Repair {
    Start,
    Heal,
    Links,
    Disk,
    WallClock(i64),
}

pub struct Nemesis {
    cluster: Rc<Cluster>,
    /// Each with the time at which it is due.
    repairs: Vec<(u64, NodeId, Repair)>,
}

impl Nemesis {
    pub fn new(cluster: &Rc<Cluster>) -> Nemesis {
        Nemesis { cluster: Rc::clone(cluster), repairs: Vec::new() }
    }

    /// Any fault.
    pub fn strike(&mut self, node: NodeId) {
        self.inject(node, self.cluster.below(18));
    }

    /// A fault that takes effect at once, or within the node's next writes.
    pub fn interrupt(&mut self, node: NodeId) {
        self.inject(node, self.cluster.below(12));
    }

    fn inject(&mut self, node: NodeId, choice: u64) {
        let cluster = &self.cluster;
        let (world, machine) = (&cluster.world, cluster.world.machine(node));
        // A few outlast `rebuild_after`.
        let time = cluster.below(if cluster.below(24) == 0 { 4000 } else { 700 }) as u32 * MS;
        let mut later = |node, repair| self.repairs.push((world.now_ns() + time.as_nanos() as u64, node, repair));
        cluster.crash_kind.set(if cluster.below(3) == 0 { CrashKind::Process } else { CrashKind::Machine });
        let mut stop = |node| {
            cluster.crash(node, cluster.crash_kind.get());
            later(node, Repair::Start);
        };
        // Crashes and disk faults are counted when they happen.
        match choice {
            0 if cluster.below(2) == 0 => {
                cluster.count("faults: crashes of all nodes at once", 1);
                cluster.node_ids().for_each(stop);
            }
            0 | 1 => stop(node),
            2..=5 => {
                let phase = if choice == 2 { Phase::After } else { Phase::Before };
                machine.crash_at(machine.crash_points() + cluster.below(100), phase);
            }
            6 | 7 => {
                cluster.count("faults: isolated nodes", 1);
                world.isolate(node);
                later(node, Repair::Heal);
            }
            8 => {
                cluster.count("faults: pauses", 1);
                world.pause(node, time);
            }
            9 => {
                cluster.count("faults: pauses that stop the monotonic clock", 1);
                world.suspend(node, time);
            }
            10 | 11 => {
                let fault = *cluster.rng.borrow_mut().pick(&DISK_ERRORS);
                machine.add_fault(FaultRule::new("groups/*", fault, Trigger::Nth(cluster.below(20))));
                later(node, Repair::Disk);
            }
            12 | 13 => {
                cluster.count("faults: one-way partitions", 1);
                for other in cluster.node_ids() {
                    match cluster.below(3) {
                        0 => world.partition(node, other),
                        1 => world.partition(other, node),
                        _ => {}
                    }
                }
                later(node, Repair::Heal);
            }
            14 => {
                for other in cluster.node_ids() {
                    world.set_link(node, other, |link| {
                        (link.lost, link.duplicated) = (100_000, 200_000);
                        (link.delay_ns, link.late_one_in) = ((100_000, 10_000_000), 10);
                    });
                }
                later(node, Repair::Links);
            }
            15 => {
                machine.add_fault(FaultRule::new("*", Fault::Slow, Trigger::Nth(cluster.below(20))));
                later(node, Repair::Disk);
            }
            16 => {
                cluster.count("faults: clock drifts of 5 %", 1);
                world.drift(node, if cluster.below(2) == 0 { 50_000 } else { -50_000 });
            }
            _ => {
                cluster.count("faults: jumps of the wall clock", 1);
                let by_ms = cluster.below(7_200_000) as i64 - 3_600_000;
                machine.jump_wall_ms(by_ms);
                later(node, Repair::WallClock(-by_ms));
            }
        }
    }

    pub fn repair_until(&mut self, now_ns: u64) {
        let (cluster, world) = (&self.cluster, &self.cluster.world);
        for (_, node, repair) in self.repairs.extract_if(.., |(due_ns, ..)| *due_ns <= now_ns) {
            match repair {
                Repair::Start => cluster.start(node),
                Repair::Heal => world.heal(),
                Repair::Links => cluster.node_ids().for_each(|to| world.set_link(node, to, |it| *it = cluster.link)),
                Repair::Disk => world.machine(node).set_faults(Faults::default()),
                Repair::WallClock(by_ms) => world.machine(node).jump_wall_ms(by_ms),
            }
        }
    }

    pub fn finish(mut self) {
        self.repair_until(u64::MAX);
        let (cluster, network) = (&self.cluster, self.cluster.world.network_stats());
        for machine in cluster.node_ids().map(|node| cluster.world.machine(node)) {
            machine.clear_crash_point();
            cluster.count("faults: disk errors", DISK_ERRORS.iter().map(|it| machine.counters().fault(*it)).sum());
            cluster.count("faults: disk stalls", machine.counters().fault(Fault::Slow));
        }
        for node in cluster.node_ids() {
            while !cluster.world.machine(node).stall_left().is_zero() {
                cluster.run_for(100 * MS);
            }
        }
        cluster.count("frames lost", network.lost);
        cluster.count("frames duplicated", network.duplicated);
        cluster.count("frames reordered", network.overtaken);
    }
}
