//! Lists the journals of all shards, a page at a time.

use cairn_api::v1::{self, Failure};
use cairn_api::{Freshness, List, Listing, MESSAGE_BYTES_MAX};
use cairn_machine::PersistenceId;
use cairn_storage::StoreError;
use futures::future::try_join_all;
use prost::Message;

use crate::access::Visible;
use crate::core::{Core, Shard};
use crate::limits::memory::Account;

/// A listing page ends once it reaches this size, to stay within gRPC's default limit of 4 MiB.
const PAGE_BYTES_TARGET: usize = MESSAGE_BYTES_MAX / 4;

/// Each shard is asked for twice its share of a page plus this many journals, because consecutive ids may be in one shard.
const SHARD_JOURNALS_SPARE: usize = 32;

/// Lists one page across all shards in bytewise order.
pub(crate) async fn list(
    core: &Core,
    account: &Account,
    list: List,
    visible: &Visible,
    deadline: tokio::time::Instant,
) -> Result<v1::ListResponse, Failure> {
    let _permit = core.list_request_permit()?;
    if list.freshness == Freshness::Local {
        // A node that was added to only some shards may hold the only surviving data.
        core.shards.iter().map(Shard::check_is_replica).reduce(Result::or).transpose()?;
    } else {
        try_join_all(core.shards.iter().map(|shard| core.barrier_of_member(shard, deadline))).await?;
    }
    let after = (!list.after.is_empty()).then(|| PersistenceId::new(list.after)).transpose()?;
    let _listing = core.limits.read_budgets.listing_permit(deadline).await?;
    let _memory = account.reserve_response_by(MESSAGE_BYTES_MAX, deadline).await?;
    let limit = list.limit as usize;
    let listed = merge_shards(core, visible, after.as_ref(), limit).await;
    let Listed { journals, more } = listed.map_err(|error| visible.failure(&error))?;
    let page = page(journals, limit);
    Ok(v1::ListResponse { more: more || page.more, ..page })
}

/// The first visible journals, in order and without a gap.
struct Listed {
    journals: Vec<Listing>,
    more: bool,
}

/// Merges a page from each shard.
async fn merge_shards(core: &Core, visible: &Visible, after: Option<&PersistenceId>, limit: usize) -> Result<Listed, StoreError> {
    let shard_limit = limit.min(2 * limit / core.shards.len() + SHARD_JOURNALS_SPARE);
    let mut journals = Vec::new();
    // If a shard's page ends early, later ids from other shards must wait for the next page.
    let mut complete_to: Option<PersistenceId> = None;
    let mut more = false;
    for shard in &core.shards {
        let page = shard.store().list_journals_within(visible.prefixes(), after, shard_limit).await?;
        if page.has_more {
            more = true;
            let last = page.journals.last().map(|journal| journal.persistence_id.clone());
            complete_to = [complete_to, last].into_iter().flatten().min();
        }
        let listings = page.journals.into_iter();
        journals.extend(listings.map(|journal| Listing::new(journal.persistence_id, &journal.head, shard.id)));
    }
    journals.retain(|journal| complete_to.as_ref().is_none_or(|end| journal.persistence_id <= *end));
    journals.sort_by(|left, right| left.persistence_id.cmp(&right.persistence_id));
    Ok(Listed { journals, more })
}

/// The first `limit` journals, or as many as fit in a message.
fn page(journals: Vec<Listing>, limit: usize) -> v1::ListResponse {
    let mut page = v1::ListResponse::default();
    let mut bytes = 0;
    for journal in journals {
        page.more = page.journals.len() >= limit || bytes >= PAGE_BYTES_TARGET;
        if page.more {
            break;
        }
        let info = v1::JournalInfo::from(journal);
        bytes += info.encoded_len();
        page.journals.push(info);
    }
    page
}

#[cfg(test)]
mod tests {
    use cairn_machine::limits::{LIST_LIMIT_MAX, PERSISTENCE_ID_BYTES_MAX};
    use cairn_machine::{Head, ShardId};

    use super::*;

    #[test]
    fn largest_listing_is_split_into_pages_that_fit_a_message() {
        let name = |number| PersistenceId::new(format!("{number:0>PERSISTENCE_ID_BYTES_MAX$}")).expect("valid");
        let limit = LIST_LIMIT_MAX as usize;
        let mut left: Vec<_> = (0..limit).map(|number| Listing::new(name(number), &Head::default(), ShardId(0))).collect();
        let mut pages = 0;
        loop {
            let page = page(left.clone(), limit);
            assert!(page.encoded_len() <= MESSAGE_BYTES_MAX, "{} bytes", page.encoded_len());
            assert_eq!(page.journals[0].persistence_id, left[0].persistence_id.as_str());
            assert_eq!(page.more, page.journals.len() < left.len());
            left.drain(..page.journals.len());
            pages += 1;
            if !page.more {
                break;
            }
        }
        assert!(left.is_empty() && pages > 1);
    }
}
