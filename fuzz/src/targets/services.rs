//! Fuzzes `engine/src/services/`: the stored records of queues and sagas, and the text of receipts.

use corering_engine::services::codec::Record;
use corering_engine::services::queue::Receipt;
use corering_engine::services::queue::format::{Content, Death, Delivery, Prepared, QueueHeader};
use corering_engine::services::saga::format::{SagaHeader, StoredRun};

use crate::round_trip;

pub fn check(input: &[u8]) {
    round_trip::check(input, QueueHeader::decode, Record::encode);
    round_trip::check(input, <(u64, Content)>::decode, Record::encode);
    round_trip::check(input, Delivery::decode, Record::encode);
    round_trip::check(input, Death::decode, Record::encode);
    round_trip::check(input, Prepared::decode, Record::encode);
    round_trip::check(input, SagaHeader::decode, Record::encode);
    // An empty result takes one byte. A growing vector holds twice its contents, plus its old buffer.
    round_trip::check_with_expansion(3 * size_of::<Vec<u8>>(), input, StoredRun::decode, Record::encode);
    if let Ok(receipt) = Receipt::parse(input) {
        assert_eq!(Receipt::parse(receipt.to_string().as_bytes()).ok(), Some(receipt));
    }
}

/// Planted bug: the encoder drops the attempts.
pub fn planted(input: &[u8]) {
    round_trip::check(input, Delivery::decode, |delivery| Delivery { attempts: 0, ..*delivery }.encode());
}
