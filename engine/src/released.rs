//! The paths that releases before 0.2.0 exported, for modules and items that have since moved or been
//! renamed. New code uses the new names. `tests/released_paths.rs` checks that none is missing.

pub mod collection {
    pub use corering_lsm::collection::WorkingCopy as Held;
    pub use corering_lsm::collection::*;

    pub mod held {
        pub use corering_lsm::collection::working_copy::WorkingCopy as Held;
        pub use corering_lsm::collection::working_copy::*;
    }

    pub mod pieces {
        pub use corering_lsm::collection::pieces::reassemble as joined;
        pub use corering_lsm::collection::pieces::*;
    }

    pub mod recent {
        pub use corering_lsm::collection::recent::*;
        pub use corering_lsm::collection::recent::{
            CacheTicket as Ticket, CollectionCache as Recent, OpenCollection as Opened,
        };
    }
}

pub mod consensus {
    pub use corering_raft::*;
    pub use corering_raft::{
        Bootstrap as Founding, CLOCK_SKEW_MS_MAX as OFF_MS_MAX, CommittedEntries as Agreed, LogId as Place,
        LogIndex as Index, LogPin as Hold, RaftError as Refused, RaftEvent as Event, RaftGroup as Group,
        RaftNode as Node, RaftOptions as NodeOptions, RaftStatus as Status, ReplicaId as CopyId,
    };

    pub mod raft {
        pub use corering_raft::protocol::*;
        pub use corering_raft::protocol::{
            Consensus as Raft, HardState as Ballot, InitialState as Start, LeaderState as Lead, Membership as Config,
            RaftLog as Log, Timeouts as Times, WriteRequest as Work,
        };
    }

    pub mod store {
        pub use corering_raft::store::*;
        pub use corering_raft::store::{
            Bootstrap as Founding, RaftStore as Store, RecoveredStore as Found, Retention as Keep,
        };
    }
}

pub mod copy {
    pub use crate::replication::*;
    pub use crate::replication::{
        Leadership as Lead, Promotion as Taken, ReceivedSnapshot as Filled, Replica as Copy, VoterPolicy as Voting,
        convert_to_replica as found, fetch_snapshot as fill, has_replica as has_copy, make_standalone as alone,
        serve_snapshot as give,
    };
}

pub mod format {
    pub use corering_format::*;
    pub use corering_raft::format::{entry, member};

    pub mod batch {
        pub use corering_format::batch::*;
        pub use corering_format::batch::{DecodedHeader as HeaderAt, verify_body as body_is_right};
    }

    pub mod begun {
        pub use corering_format::segment_marker::*;
        pub use corering_format::segment_marker::{
            LastSegment as LastBegun, MARKER_FILE_LEN as BEGUN_LEN, MARKER_LEN as NOTE_LEN, SegmentMarker as Begun,
        };
    }

    pub mod change {
        pub use corering_format::change::*;
        pub use corering_format::change::{ChangeHeader as Head, are_flags_known as knows};
    }

    pub mod cut {
        pub use corering_format::proposal::*;
        pub use corering_format::proposal::{
            ProposalAssembler as Joiner, ProposalHeader as CutHead, ProposalRef as CutRef, ProposalWriter as CutWriter,
            proposal_end as begins_cut,
        };
    }

    pub mod edits {
        pub use corering_format::edits::*;
        pub use corering_format::edits::{EditOp as Act, EditOpReader as ActReader, EditOpWriter as Acts};
    }

    pub mod entry_log {
        pub use corering_raft::format::entry_log::*;
        pub use corering_raft::format::entry_log::{LogBatch as Batch, LogSegmentHeader as EntrySegment};
    }

    pub mod fate {
        pub use corering_format::commit_outcome::*;
        pub use corering_format::commit_outcome::{COMMIT_OUTCOMES as FATES, outcome_key as fate_key};
    }

    pub mod fill {
        pub use crate::replication::format::snapshot_wire::*;
        pub use crate::replication::format::snapshot_wire::{
            SnapshotPlan as Plan, SnapshotReply as Answer, SnapshotRequest as Request,
        };
    }

    pub mod frame {
        pub use corering_format::frame::decode_unverified as decode_again;
        pub use corering_format::frame::*;
    }

    pub mod hold {
        pub use corering_format::hold::*;
        pub use corering_format::hold::{hold_prefix as place_of, lock_ring_token as token_of_place};
    }

    pub mod image {
        pub use corering_format::backup::*;
        pub use corering_format::backup::{
            BACKUP_VERSION as IMAGE_VERSION, BackupRoot as Image, BackupShard as ImageShard, BackupTable as ImageTable,
        };
    }

    pub mod journal {
        pub use corering_format::journal::JournalPart as Part;
        pub use corering_format::journal::*;
    }

    pub mod kept {
        pub use corering_format::log_archive::*;
        pub use corering_format::log_archive::{
            ARCHIVE_HEADER_LEN as FRAME_LEN, ArchiveFrame as KeptFrame, encode_begin as begin,
        };
    }

    pub mod manifest {
        pub use corering_format::manifest::ForeignWriter as Writer;
        pub use corering_format::manifest::*;
    }

    pub mod mirror {
        pub use corering_format::mirror::*;
        pub use corering_format::mirror::{DecodedCopy as CopyAt, reconcile as judge};
    }

    pub mod packed {
        pub use corering_format::compressed::*;
        pub use corering_format::compressed::{
            BlockCompressor as Packer, CompressedBlock as Packed, DECOMPRESSED_MAX as UNPACKED_MAX,
            DecompressedBlock as Unpacked, VerifiedBlock as Opened, is_compressed as is_packed,
        };
    }

    pub mod peer {
        pub use corering_raft::format::peer::ClockReadings as Clocks;
        pub use corering_raft::format::peer::*;
    }

    pub mod placement {
        pub use corering_format::placement::routing_key as placed_by;
        pub use corering_format::placement::*;
    }

    pub mod pulse {
        pub use corering_format::copy_marker::*;
        pub use corering_format::copy_marker::{COPY_MARKER_LEN as PULSE_LEN, CopyMarker as PulseAt};
    }

    pub mod record {
        pub use corering_format::record::*;
        pub use corering_format::record::{ABORT_LEN as VOID_LEN, SINGLE_SHARD as ALONE, encode_abort as encode_void};
    }

    pub mod segment {
        pub use corering_format::segment::DecodedSegmentHeader as SegmentAt;
        pub use corering_format::segment::*;
    }

    pub mod table_index {
        pub use corering_format::table_index::BlockHandle as BlockPlace;
        pub use corering_format::table_index::*;
    }
}

pub mod ids {
    pub use corering_base::ids::Epoch as Life;
    pub use corering_base::ids::*;
}

pub mod layout {
    pub use corering_base::layout::segment_marker_path as begun_beside;
    pub use corering_base::layout::*;
}

pub mod lock {
    pub use corering_txn::lock::*;
    pub use corering_txn::lock::{inspect as look, max_hold_ms as longest_ms};

    pub mod deadlock {
        pub use corering_txn::lock::deadlock::*;
        pub use corering_txn::lock::deadlock::{
            BlockedWait as Blocked, DeadlockDetector as Detector, ShardWait as WaitAt, WaitId as PartId,
        };
    }

    pub mod line {
        pub use corering_txn::lock::wait_queue::ListEnds as Ends;
        pub use corering_txn::lock::wait_queue::*;
    }

    pub mod losses {
        pub use corering_txn::lock::losses::LostLockQueue as Losses;
        pub use corering_txn::lock::losses::*;
    }

    pub mod sessions {
        pub use corering_txn::lock::sessions::WaitingSessions as Waiting;
        pub use corering_txn::lock::sessions::*;
    }

    pub mod table {
        pub use corering_txn::lock::table::*;
        pub use corering_txn::lock::table::{LockSpec as Ask, WaitRequest as Wanted};
    }
}

pub mod runtime {
    pub use corering_runtime::*;
    pub use corering_runtime::{
        Allocation as Space, BlockingJob as Blocking, InlineExecutor as AtOnce, cgroup as granted,
    };

    pub mod chunks {
        pub use corering_runtime::chunks::ChunkStream as Chunks;
        pub use corering_runtime::chunks::*;
    }

    pub mod host {
        pub use corering_runtime::host::*;
        pub use corering_runtime::host::{
            set_realtime_priority as run_this_thread_first, set_thread_affinity as keep_this_thread_on,
        };
    }

    pub mod links {
        pub use corering_runtime::links::*;
        pub use corering_runtime::links::{Decryptor as Inlet, OutboundStream as Outlet, PeerLinks as Links};
    }

    pub mod net {
        pub use corering_runtime::net::*;
        pub use corering_runtime::net::{BoundSocket as Bound, DetachedStream as Parted};
    }

    pub mod peers {
        pub use corering_runtime::peers::*;
        pub use corering_runtime::peers::{PeerTransport as Peers, ReceivedFrame as Arrived, SendQueueFull as Full};
    }

    #[cfg(feature = "simulator")]
    pub mod sim {
        pub use corering_simulator::*;
        pub use corering_simulator::{
            NetworkStats as Carried, SchedulePolicy as Policy, StepTiming as Pace, StopReport as Stuck, Trigger as When,
        };

        pub mod faults {
            pub use corering_simulator::faults::Trigger as When;
            pub use corering_simulator::faults::*;
        }

        pub mod harness {
            pub use corering_simulator::harness::*;
            pub use corering_simulator::harness::{
                CrashPlan as Plan, InjectedCrash as Death, RunContext as Life, seeds_from_env as seeds_asked,
            };
        }
    }
}

pub mod table {
    pub use corering_lsm::*;
    pub use corering_lsm::{KeyCounter as Tally, KeyOrder as Order, ProgressCallback as Tell};

    pub mod ahead {
        pub use corering_lsm::multi_get::*;
        pub use corering_lsm::multi_get::{PendingGet as Expected, prefetch_keys as look_ahead};
    }

    pub mod compaction {
        pub use corering_lsm::compaction::*;
        pub use corering_lsm::compaction::{
            CompactionJob as Job, CompactionLimits as Limits, KeyFilter as Keep, ProgressCallback as Tell,
            RunOutput as Written, WriteExtent as Extent, pick_compaction as pick, yield_or_sleep as let_others_run,
        };
    }

    pub mod file {
        pub use corering_lsm::file::*;
        pub use corering_lsm::file::{ReadPurpose as Passer, footer_fingerprint as print_of};
    }

    pub mod gap {
        pub use corering_lsm::gap::*;
        pub use corering_lsm::gap::{SourceTable as Held, coalesce_gaps as united};
    }

    pub mod memtable {
        pub use corering_lsm::memtable::KeyOrder as Order;
        pub use corering_lsm::memtable::*;
    }

    pub mod merge {
        pub use corering_lsm::merge::*;
        pub use corering_lsm::merge::{MergePicker as Picker, Positioned as Placed};
    }

    pub mod merged_scan {
        pub use corering_lsm::merged_scan::OwnershipFilter as Owns;
        pub use corering_lsm::merged_scan::*;
    }

    pub mod sample {
        pub use corering_lsm::sample::*;
        pub use corering_lsm::sample::{KeySampler as Places, RandomBelow as Draw};
    }

    pub mod shelf {
        pub use corering_lsm::block_cache::*;
        pub use corering_lsm::block_cache::{BlockCache as Shelf, CacheBudget as Allowance};
    }

    pub mod source {
        pub use corering_lsm::source::*;
        pub use corering_lsm::source::{PrefetchStage as Expect, trusted_cursor_count as heard};
    }

    pub mod tally {
        pub use corering_lsm::key_counter::KeyCounter as Tally;
        pub use corering_lsm::key_counter::*;
    }

    pub mod voids {
        pub use corering_lsm::deleted_ranges::*;
        pub use corering_lsm::deleted_ranges::{DeletedRangeIndex as Barren, DeletedRanges as Voids};
    }

    pub mod worth {
        pub use corering_lsm::garbage_estimate::*;
        pub use corering_lsm::garbage_estimate::{
            GarbageEstimate as Worth, estimate_garbage as worth_of, estimate_live_memtable_bytes as seen_in_memory,
        };
    }
}

pub mod txn {
    pub use corering_base::tx_error as error;
    pub use corering_txn::TxStatus as TxLife;
    pub use corering_txn::*;

    pub mod fate {
        pub use corering_txn::outcome::*;
        pub use corering_txn::outcome::{
            AbortFrom as VoidFrom, CommitPart as Part, LogInconsistency as Contradiction, UnsettledShard as Unsettled,
            check_and_resolve as agree, resolve as decide,
        };
    }

    pub mod key_locks {
        pub use corering_txn::key_locks::*;
        pub use corering_txn::key_locks::{ConflictKeys as Lost, KeyGrant as Grant, TxStatus as TxLife};
    }

    pub mod owed {
        pub use corering_txn::expected::*;
        pub use corering_txn::expected::{ExpectedCommits as Owed, MissingCommit as Missing};
    }

    pub mod snapshots {
        pub use corering_txn::snapshots::RegisteredSnapshot as Registered;
        pub use corering_txn::snapshots::*;
    }

    pub mod timestamps {
        pub use corering_txn::timestamps::allocate_cross_shard as draw_over;
        pub use corering_txn::timestamps::*;
    }

    pub mod undecided {
        pub use corering_txn::in_doubt::*;
        pub use corering_txn::in_doubt::{InDoubtRecord as Waiting, InDoubtTail as Undecided, RecordOutcome as Next};
    }
}

pub mod wal {
    pub use corering_wal::*;
    pub use corering_wal::{
        AppendError as Refused, FlushStep as Next, PendingWork as Wants, PreallocatedSegment as Spare,
        RecoveredLog as Recovered, ReplayBounds as Known, SpaceClass as Room, watermarks as marks,
    };

    pub mod begun {
        pub use corering_wal::segment_marker::*;
        pub use corering_wal::segment_marker::{
            MarkerFile as BegunFile, MarkerWrite as Note, check_last_segment as check_last,
        };
    }

    pub mod journal {
        pub use corering_wal::journal::FreeSpace as Room;
        pub use corering_wal::journal::*;
    }

    pub mod journal_file {
        pub use corering_wal::journal_file::JournalContents as Journaled;
        pub use corering_wal::journal_file::*;
    }

    pub mod log {
        pub use corering_wal::log::*;
        pub use corering_wal::log::{
            AppendError as Refused, FlushStep as Next, PendingWork as Wants, Rollover as Roll, SpaceClass as Room,
        };
    }

    pub mod recovery {
        pub use corering_wal::recovery::RecoveredLog as Recovered;
        pub use corering_wal::recovery::*;
    }

    pub mod reread {
        pub use corering_wal::reader::*;
        pub use corering_wal::reader::{LogRange as Stretch, LogReader as Rereader, ReadOutcome as Reread};
    }

    pub mod segments {
        pub use corering_wal::segments::*;
        pub use corering_wal::segments::{PreallocatedSegment as Spare, initially_written as written_of};
    }

    pub mod stage {
        pub use corering_wal::log_buffer::*;
        pub use corering_wal::log_buffer::{
            BufferedBatch as StagedBatch, buffer_bytes as stage_bytes, initial_buffer_bytes as first_stage_bytes,
            open_log_buffer as open_stage, start_slot as begin_slot,
        };
    }

    pub mod walk {
        pub use corering_wal::scan::*;
        pub use corering_wal::scan::{
            FileExtent as Piece, LogScan as Walked, LogScanner as Walker, ReplayBounds as Known, SegmentFiles as Listed,
        };
    }
}
