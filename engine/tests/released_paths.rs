//! Every path that release 2d3b80d exported still resolves. The check is that this file compiles.

#![allow(unused_imports)]

#[rustfmt::skip]
use corering_engine::{Acquire as _, After as _, AskId as _, Awaited as _, BATCH_BYTES_MAX as _, BackupReport as _,
    Bytes as _, Change as _, Client as _, Collection as _, CommitTs as _, Compression as _, Condition as _,
    Counters as _, Counting as _, Direction as _, Draft as _, Durability as _, Edit as _, Engine as _, Entry as _,
    Error as _, Expiry as _, Fate as _, FencingToken as _, Follower as _, Grant as _, Guard as _, Hold as _,
    Isolation as _, KEY_LEN_MAX as _, KeyCount as _, Keys as _, Keyspace as _, Kind as _, Life as _, Local as _,
    LockCursor as _, LockError as _, LockFilter as _, LockHandle as _, LockInfo as _, LockLost as _, Look as _,
    Lsn as _, MEMTABLE_BYTES_MIN as _, Made as _, Mode as _, NameFilter as _, NewSession as _, OpenReport as _,
    Options as _, PagesOf as _, Pending as _, Poisoned as _, PutIf as _, Refused as _, Released as _,
    RestoreOptions as _, RestoreReport as _, Result as _, SEGMENT_BYTES_MAX as _, SEGMENT_BYTES_MIN as _,
    Savepoint as _, Scan as _, ScanRange as _, SessionId as _, SessionInfo as _, SessionKey as _, ShardId as _,
    ShardStats as _, Snapshot as _, Stage as _, StageTimes as _, Stages as _, Stats as _, TOGETHER as _, Token as _,
    Touched as _, Transaction as _, TransactionId as _, TransactionOptions as _, Tree as _, Tx as _, TxError as _,
    TxNumber as _, TxStats as _, Usage as _, VALUE_LEN_MAX as _, Value as _, ValueRef as _, View as _, Wait as _,
    WaitInfo as _, Wakes as _, Watch as _, WatchEvent as _, WatchKeys as _, WatchOptions as _, What as _,
    WriteBatch as _, WriteOptions as _, parse_integer as _, reshard as _};
#[rustfmt::skip]
use corering_engine::backup::{BackupReport as _, RestoreOptions as _, RestoreReport as _, restore as _,
    restore_on as _};
#[rustfmt::skip]
use corering_engine::canary::{Canary as _, planted as _};
#[rustfmt::skip]
use corering_engine::check::{CheckProgress as _, CheckReport as _, Damage as _, Note as _, OfflineShard as _,
    OfflineStat as _, ShardCheck as _, check as _, check_on as _, stat as _, stat_on as _};
#[rustfmt::skip]
use corering_engine::client::{Acquire as _, Client as _, Counting as _, Fate as _, Isolation as _, Keys as _,
    Local as _, LockCursor as _, LockFilter as _, LockHandle as _, Look as _, Made as _, NewSession as _, PutIf as _,
    Savepoint as _, Scan as _, ScanRange as _, Shared as _, Snapshot as _, Transaction as _, TransactionId as _,
    TransactionOptions as _, Usage as _, WriteOptions as _};
#[rustfmt::skip]
use corering_engine::collection::{Bytes as _, Collection as _, Edit as _, Held as _, Pages as _, PagesOf as _,
    Tree as _, View as _, edit::{Edit as _, PAGE_BYTES as _, page_bytes as _}, held::{Held as _}, pieces::{Bytes as _,
    PIECE as _, TREES as _, joined as _, overwrite as _, set_len as _, write as _}, recent::{Opened as _, Recent as _,
    Ticket as _}, tree::{Pages as _, Tree as _}};
#[rustfmt::skip]
use corering_engine::consensus::{Agreed as _, CopyId as _, ENTRY_LEN_MAX as _, Event as _, Founding as _, Group as _,
    Hold as _, Index as _, Member as _, Members as _, Node as _, NodeOptions as _, OFF_MS_MAX as _, Place as _,
    Refused as _, Status as _, Term as _, raft::{Ballot as _, Config as _, Entry as _, Lead as _, Log as _,
    Message as _, Payload as _, Raft as _, Start as _, Times as _, Work as _}, store::{Found as _, Founding as _,
    Keep as _, Store as _}};
#[rustfmt::skip]
use corering_engine::copy::{Copy as _, Filled as _, Lead as _, Taken as _, Voting as _, alone as _, fill as _,
    found as _, give as _, has_copy as _};
#[rustfmt::skip]
use corering_engine::engine::{Engine as _, Local as _};
#[rustfmt::skip]
use corering_engine::error::{Error as _, Poisoned as _, Result as _, Stage as _};
#[rustfmt::skip]
use corering_engine::format::{batch::{BATCH_HEADER_LEN as _, BatchHeader as _, Frames as _, HeaderAt as _,
    batch_len as _, body_is_right as _, decode_header as _}, begun::{BEGUN_LEN as _, Begun as _, LastBegun as _,
    NOTE_LEN as _, decode as _}, block::{BLOCK_LEN_MAX as _, BlockBuilder as _, BlockId as _, BlockRef as _,
    Entries as _, EntryRef as _, HEADER_LEN as _, Offset as _, Op as _, cmp_versions as _, large_block_head as _,
    tag_of as _}, bloom::{BloomBuilder as _, BloomRef as _, hash as _}, change::{HEAD_LEN_MAX as _, Head as _,
    knows as _, put as _, split as _}, cut::{CutHead as _, CutRef as _, CutWriter as _, Joiner as _, begins_cut as _},
    damage::{Damage as _}, edits::{Act as _, ActReader as _, Acts as _, EDITS as _}, entry::{entry_len as _,
    put_config as _, put_entry as _, read_config as _, read_entry as _}, entry_log::{Batch as _, EntrySegment as _},
    ephemeral::{EPHEMERALS as _, EPHEMERAL_KEY_LEN_MAX as _, decode_entry as _, encode_entry as _, entry_key as _,
    parse_entry_key as _}, fate::{FATES as _, TAGS as _, fate_key as _, tag_of as _}, fill::{Answer as _, Plan as _,
    Request as _}, footer::{FOOTER_LEN as _, Footer as _, FooterFault as _, MAGIC_BYTES as _, TABLE_VERSION as _},
    frame::{FRAME_HEADER_LEN as _, decode as _, decode_again as _, finish as _, frame_len as _}, hold::{HOLDS as _,
    SESSIONS as _, StoredHold as _, StoredSession as _, hold_key as _, parse_hold_key as _, parse_session_key as _,
    place_of as _, session_key as _, token_of_place as _}, image::{IMAGE_VERSION as _, Image as _, ImageShard as _,
    ImageTable as _}, journal::{JournalRecord as _, Part as _, RecordWriter as _, decode as _, part_len as _},
    kept::{FRAME_LEN as _, KeptFrame as _, Records as _, RecordsFrame as _, Seal as _, begin as _, decode as _,
    file_name as _, parse_file_name as _, payload_len as _}, le::{Reader as _, VARINT_LEN_MAX as _, fixed_u16 as _,
    fixed_u32 as _, fixed_u64 as _, is_zero as _, put_varint as _, split_varint as _, split_wide_varint as _,
    u16_at as _, u32_at as _, u64_at as _, varint_bytes as _, varint_len as _}, manifest::{BOUND_LEN_MAX as _,
    KeyBound as _, MANIFEST_LEN_MAX as _, MANIFEST_VERSION as _, Manifest as _, TableMeta as _, Writer as _},
    member::{MemberRecord as _}, mirror::{COPY_LEN as _, CopyAt as _, MIRROR_HEADER_LEN as _, MIRROR_PAYLOAD_MAX as _,
    MirrorState as _, decode as _, encode as _, judge as _}, packed::{Opened as _, Packed as _, Packer as _,
    UNPACKED_MAX as _, Unpacked as _, is_packed as _}, page::{Child as _, Generation as _, PAGES as _, PAGE_HEAD as _,
    PAGE_KEY_TAIL as _, Page as _, PageEntries as _, PageEntry as _, PageRef as _, Root as _, Stub as _, TOP as _,
    TREES_MAX as _, Top as _, encode_root as _, generation_of as _, page_key as _, parse_page_key as _,
    set_number as _}, peer::{Clocks as _, Frame as _, may_overtake as _}, placement::{KEYSPACE_LEN as _,
    placed_by as _}, pulse::{PULSE_LEN as _, PulseAt as _}, record::{ALONE as _, BadRecord as _, OpRef as _,
    RECORD_HEADER_LEN as _, RecordKind as _, RecordRef as _, ShardList as _, VOID_LEN as _, encode as _,
    encode_void as _, encoded_len as _}, segment::{SEGMENT_HEADER_LEN as _, SegmentAt as _, SegmentHeader as _,
    decode as _, file_name as _, parse_name as _}, superblock::{BadSuperblock as _, Superblock as _},
    table_index::{BlockPlace as _, IndexBuilder as _, IndexEntry as _, IndexRef as _}};
#[rustfmt::skip]
use corering_engine::ids::{CommitTs as _, Expiry as _, FencingToken as _, Keyspace as _, Kind as _, Life as _, Lsn as _,
    SessionId as _, ShardId as _, Token as _};
#[rustfmt::skip]
use corering_engine::layout::{CONTROL_FILE as _, CREATING_FILE as _, ENTRIES_DIR as _, JOURNAL_FILE as _,
    LOCK_FILE as _, MEMBER_FILE as _, NODE_FILE as _, PULSE_FILE as _, RESTORING_FILE as _, SUPERBLOCK_FILE as _,
    ShardPaths as _, TopEntry as _, UNFINISHED_JOURNAL_FILE as _, UNFINISHED_NODE_FILE as _, begun_beside as _,
    is_old_segment as _, is_unfinished_segment as _, old_segment_name as _, parse_segment_name as _,
    parse_shard_dir as _, parse_table_name as _, segment_name as _, shard_dir as _, table_name as _,
    unfinished_segment_name as _};
#[rustfmt::skip]
use corering_engine::lock::{AskId as _, Grant as _, Guard as _, LEASE_MAX as _, LEASE_MIN as _, LOCK_NAME_MAX as _,
    LockError as _, Mode as _, SessionKey as _, WAITERS_MAX as _, check_lease as _, check_mode as _, check_name as _,
    deadlock::{Blocked as _, Detector as _, PartId as _, Victim as _, WaitAt as _}, line::{Ends as _, Ticket as _,
    Waiter as _, WaiterId as _, Waiters as _}, longest_ms as _, look::{LockInfo as _, PAGE as _, Page as _,
    WaitInfo as _}, losses::{Losses as _}, margin_ms as _, sessions::{LockLost as _, SessionInfo as _, Sessions as _,
    Waiting as _}, table::{Ask as _, BySession as _, Decision as _, Due as _, Hold as _, LockId as _, LockTable as _,
    NewHold as _, Release as _, SpreadHasher as _, Ticket as _, Wanted as _}};
#[rustfmt::skip]
use corering_engine::mirror::{MirrorFile as _};
#[rustfmt::skip]
use corering_engine::now::{Now as _, SET_BACKS_MAX as _, SetBack as _, SetBacks as _};
#[rustfmt::skip]
use corering_engine::options::{BATCH_BYTES_MAX as _, Compression as _, Durability as _, EMBEDDED_SHARDS_MAX as _,
    KEY_LEN_MAX as _, MEMORY_MIN as _, MEMTABLE_BYTES as _, MEMTABLE_BYTES_MIN as _, Options as _,
    SEGMENT_BYTES_MAX as _, SEGMENT_BYTES_MIN as _, SHARDS_MAX as _, VALUE_LEN_MAX as _};
#[rustfmt::skip]
use corering_engine::pending::{Completer as _, Helper as _, Pending as _, Sleeper as _, pending as _};
#[rustfmt::skip]
use corering_engine::queue::{Queue as _};
#[rustfmt::skip]
use corering_engine::report::{Found as _, OpenReport as _, ShardStats as _, Stats as _};
#[rustfmt::skip]
use corering_engine::ring::{Ring as _, VNODES as _, hash_tag as _, token_of as _};
#[rustfmt::skip]
use corering_engine::root::{Root as _, SUPERBLOCK_FILE as _, behind_all_given_out as _};
#[rustfmt::skip]
use corering_engine::runtime::{AlignedBuf as _, AtOnce as _, BACKGROUND_WEIGHT as _, BLOCK as _, Blocking as _,
    Clock as _, CoreUsage as _, DiskFacts as _, DiskSpace as _, DurableWay as _, Executor as _, File as _, Fs as _,
    Host as _, IoBuf as _, IoDone as _, IoOp as _, LocalFuture as _, LockError as _, Mapped as _, Mapping as _,
    OpenMode as _, RingUse as _, ShardMain as _, ShardThread as _, SharedRegion as _, SlotBuf as _, Space as _,
    TaskClass as _, UNSYNCED_MAX as _, buffer::{AlignedBuf as _, Backing as _, IoBuf as _, SharedRegion as _,
    SlotBuf as _}, chunks::{CHUNK_LEN_MAX as _, Chunks as _}, glommio as _, granted::{memory as _, processors as _},
    host::{Machine as _, SystemClock as _, allowed_processors as _, has_entries as _, keep_this_thread_on as _,
    run_this_thread_first as _}, links::{Dial as _, Inlet as _, Links as _, Outlet as _}, net::{Address as _,
    Bound as _, Listener as _, Net as _, Parted as _, Stream as _, TcpOptions as _, connect as _, listener as _,
    tune as _}, off_core as _, peers::{Arrived as _, FRAME_LEN_MAX as _, Full as _, NodeId as _, Peers as _},
    sim::{Carried as _, Counters as _, CrashKind as _, CrashPoint as _, Disk as _, DiskImage as _, Fault as _,
    FaultRow as _, FaultRule as _, Faults as _, JoinHandle as _, Latency as _, Link as _, OpKind as _, Pace as _,
    Phase as _, Policy as _, Rng as _, Sim as _, SimConfig as _, Stop as _, Stuck as _, When as _, World as _,
    WorldStop as _, faults::{Fault as _, FaultRow as _, FaultRule as _, Faults as _, When as _, draw as _},
    harness::{Death as _, Failure as _, Life as _, Plan as _, REPLAY_VARIABLE as _, SEEDS_VARIABLE as _,
    SeedFailure as _, Summary as _, enumerate as _, parse_seeds as _, replay as _, run_seeds as _, seeds_asked as _},
    rng::{Rng as _, splitmix as _}}};
#[rustfmt::skip]
use corering_engine::salvage::{Loss as _, SalvageReport as _, salvage as _};
#[rustfmt::skip]
use corering_engine::shard::{After as _, Counters as _, Draft as _, InPlace as _, LockRequest as _, NameFilter as _,
    Refused as _, Released as _, Request as _, ShardCore as _, ShardHandle as _, ShardView as _, StageTimes as _,
    Stages as _, Tx as _, Wait as _, background::{ATTEMPTS as _, RETRY as _, Reserve as _, ShardTasks as _,
    checkpointer as _, flusher as _, journaler as _, lock_keeper as _, memory_keeper as _, pump as _, remover as _,
    stop_if_final as _}, core::{CoreParts as _, Counters as _, Outbox as _, ShardCore as _}, entries::{Cut as _,
    Entries as _, OfGroup as _, ReadAgain as _, reserve as _}, ephemeral::{Ephemerals as _, SEQUENCE_DIGITS as _},
    handle::{ShardHandle as _}, joint::{Joint as _, JointProgram as _, Reads as _, shards_of as _},
    journal::{Flight as _, SharedJournal as _}, keeper::{Keeper as _, room::{DiskRoom as _, as_tables as _,
    table_bytes as _}}, lock_counts as _, locking::{Locks as _, Parked as _}, recover::{Home as _, Offline as _,
    ShardReport as _, create_shard as _, recover_shard as _, remove_shard as _, sync_dir as _}, replay::{Replay as _},
    request::{Program as _, Reply as _, Request as _}, service::{ServeOrder as _, SpawnTask as _, serve as _,
    thread_is_gone as _}, stages::{By as _, SAMPLED as _, Stage as _, StageTimes as _, Stages as _}, tx::{Draft as _,
    Overdue as _, Tx as _, TxPart as _, TxWorld as _, TxWrite as _, check_sizes as _}, view::{ShardView as _},
    waits::{Waits as _}};
#[rustfmt::skip]
use corering_engine::table::{ChunkPool as _, Inserts as _, KeyCount as _, Lookup as _, MemCursor as _, MemWriter as _,
    Memtable as _, NewVersion as _, Order as _, Progress as _, TOGETHER as _, Tally as _, Tell as _,
    ahead::{Expected as _, TOGETHER as _, look_ahead as _}, compaction::{Extent as _, Job as _, Keep as _, Limits as _,
    Progress as _, Retention as _, RunTarget as _, TABLE_BYTES as _, Tell as _, Written as _, count_runs as _,
    let_others_run as _, pick as _, write_run as _}, file::{Passer as _, Table as _, TableFile as _, TableIdentity as _,
    file_name as _, print_of as _}, gap::{Gap as _, Held as _, gap_runs as _, united as _, write_gap as _},
    insert_all as _, inserts::{Inserts as _, insert_all as _}, mem_cursor::{MemCursor as _}, memtable::{MemWriter as _,
    Memtable as _, Order as _}, merge::{Direction as _, Picker as _, Placed as _}, merged_scan::{MergedScan as _,
    Owns as _, ScanPart as _}, range::{Range as _}, read_state::{ReadState as _}, sample::{Draw as _, Places as _},
    shelf::{Allowance as _, Shelf as _}, source::{Cursor as _, Expect as _, Source as _, heard as _},
    table_set::{Run as _, TableSet as _, open_table as _}, tally::{KeyCount as _, Tally as _}, verify as _,
    voids::{Barren as _, Voids as _}, worth::{Worth as _, seen_in_memory as _, worth_of as _},
    writer::{TableWriter as _}};
#[rustfmt::skip]
use corering_engine::txn::{TxError as _, TxLife as _, TxNumber as _, error::{TxError as _}, fate::{Contradiction as _,
    Decided as _, Part as _, Unsettled as _, VoidFrom as _, agree as _, decide as _}, key_locks::{Grant as _, Key as _,
    KeyLocks as _, Lost as _, TxLife as _, TxNumber as _}, owed::{Missing as _, Owed as _, find_missing as _},
    snapshots::{Registered as _, Snapshots as _}, stats::{Transactions as _, TxStats as _}, timestamps::{InFlight as _,
    Timestamps as _, draw_over as _}, undecided::{Next as _, Undecided as _, Waiting as _}};
#[rustfmt::skip]
use corering_engine::value::{Condition as _, Entry as _, Value as _, ValueRef as _, parse_integer as _};
#[rustfmt::skip]
use corering_engine::wal::{Appended as _, FlushPlan as _, Known as _, Log as _, LogIdentity as _, LogReport as _,
    Next as _, Recovered as _, Refused as _, Room as _, Segment as _, SegmentDir as _, SegmentSet as _, Spare as _,
    Wants as _, Watermarks as _, begun::{BegunFile as _, Note as _, check_last as _, read as _},
    flush::{FlushError as _, perform as _, perform_blocking as _}, journal::{Journal as _, RECORD_MAX as _, Room as _},
    journal_file::{JournalFile as _, Journaled as _, bytes_for as _, extend as _}, log::{Appended as _, BatchWrite as _,
    FlushPlan as _, Log as _, Next as _, Refused as _, Roll as _, Room as _, Wants as _}, marks::{Watermarks as _},
    recover as _, recovery::{Recovered as _, recover as _}, reread::{Reread as _, Rereader as _, Stretch as _},
    segments::{Segment as _, SegmentDir as _, SegmentSet as _, Spare as _, written_of as _}, stage::{LogIdentity as _,
    SLOTS as _, SLOT_BATCH_AT as _, StagedBatch as _, begin_slot as _, find_slots as _, first_stage_bytes as _,
    open_stage as _, slot_batch_bytes as _, stage_bytes as _}, walk::{Apply as _, Known as _, Listed as _,
    LogReport as _, Piece as _, Walked as _, Walker as _, replay as _}};
#[rustfmt::skip]
use corering_engine::watch::{Change as _, Follower as _, Touched as _, WATCH_LIMIT_BYTES as _, Watch as _,
    WatchEvent as _, WatchKeys as _, WatchOptions as _, What as _};
