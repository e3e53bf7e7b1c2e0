//! An audit log in memory for tests, with a minimal writer.

use tallykeep_machine::audit::{EntryRecord, index_hash};
use tallykeep_machine::{
    NamespaceId, ObjectId, ObjectRecord, ObjectRef, ObjectState, Shard, Table, Terms,
    TimeRegression, View, keys, read,
};
use tallykeep_memory::Memory;
use tallykeep_primitives::codec;
use tallykeep_tlog::{Frontier, SALT_BYTES};

use crate::Filter;

/// The namespace of all shards in memory.
pub const NAMESPACE: NamespaceId = NamespaceId([9; 8]);

/// An in-memory audit log for tests, with any other rows that a test adds to its tables.
#[derive(Debug, Default)]
pub struct Log {
    /// The snapshot to read from.
    pub rows: Memory,
    shards: u64,
    entries: u64,
}

/// The texts that a filter can match: `type`, `action`, `userId`, `ip`.
pub type Texts = [Option<&'static str>; 4];

impl Log {
    /// The object of the shard of `day`.
    pub fn object(day: u32) -> ObjectRef {
        let mut id = [7; 16];
        // Ids are hashes, so their order is not that of the days.
        id[..4].copy_from_slice(&day.wrapping_mul(0x9E37_79B9).to_be_bytes());
        ObjectRef { namespace: NAMESPACE, id: ObjectId(id), name: None }
    }

    /// Appends an entry as the machine does, and returns its body.
    pub fn append(&mut self, day: u32, at_ms: u64, texts: Texts) -> Vec<u8> {
        let [type_, action, user_id, ip] = texts.map(|text| text.map(index_hash));
        self.append_with_terms(day, at_ms, texts, [type_, action, user_id, ip, None])
    }

    /// Appends an entry that is indexed under the given terms.
    pub fn append_with_terms(
        &mut self,
        day: u32,
        at_ms: u64,
        texts: Texts,
        terms: Terms,
    ) -> Vec<u8> {
        self.entries += 1;
        let mut body = format!("{{\"id\":\"{}\",\"timestamp\":{at_ms}", self.entries);
        for (name, text) in ["type", "action", "userId", "ip"].iter().zip(texts) {
            if let Some(text) = text {
                body += &format!(",\"{name}\":{}", serde_json::to_string(text).unwrap());
            }
        }
        body += &format!(r#","details":{{"n":{}}}}}"#, self.entries % 3);
        let body = body.into_bytes();

        let mut shard = self.shard(day).unwrap_or_else(|| {
            self.shards += 1;
            let id = Self::object(day).id.0.to_vec();
            self.rows.put(Table::Day, keys::day_key(NAMESPACE, day), id);
            Shard {
                number: self.shards,
                title: "a".to_owned(),
                day: Some(day),
                first_sequence: 0,
                next_sequence: 0,
                first_ms: at_ms,
                last_ms: at_ms,
                steps_back: Vec::new(),
                bytes: 0,
                archived: 0,
                archive_generation: 0,
                redacted: 0,
                is_sealed: false,
                unrecorded: None,
                tree: Frontier::default(),
            }
        });
        if at_ms < shard.last_ms {
            let (sequence, from_ms) = (shard.next_sequence, shard.last_ms);
            shard.steps_back.push(TimeRegression { sequence, from_ms, to_ms: at_ms });
        }
        let sequence = shard.next_sequence;
        let entry = EntryRecord::new(at_ms, terms, [3; SALT_BYTES], &body);
        self.rows.put(Table::Entry, keys::entry(shard.number, sequence), entry.encode());
        shard.tree.push(
            sequence,
            tallykeep_tlog::leaf_hash(&entry.leaf()),
            |level, index, root| {
                self.rows.put(
                    Table::Tree,
                    keys::tree_node_key(shard.number, level, index),
                    root.to_vec(),
                );
            },
        );
        for key in keys::index_keys(shard.number, sequence, terms) {
            self.rows.put(Table::Index, key, Vec::new());
        }
        shard.next_sequence += 1;
        shard.last_ms = at_ms;
        self.put_shard(day, shard);
        body
    }

    /// Removes the first entries of a shard, and their index rows.
    pub fn expire(&mut self, day: u32, entries: u64) {
        let mut shard = self.shard(day).expect("the test has made this shard");
        for _ in 0..entries.min(shard.next_sequence - shard.first_sequence - 1) {
            let sequence = shard.first_sequence;
            let (_, terms) = self.first_entry(&shard);
            for key in keys::index_keys(shard.number, sequence, terms) {
                self.rows.delete(Table::Index, &key);
            }
            let key = keys::entry(shard.number, sequence);
            let value = self.rows.get(Table::Entry, &key).unwrap().expect("an entry");
            let leaf = EntryRecord::decode(&value).unwrap().leaf();
            self.rows.put(Table::Tree, keys::tree_node_key(shard.number, 0, sequence), leaf);
            self.rows.delete(Table::Entry, &key);
            shard.first_sequence += 1;
        }
        (shard.first_ms, _) = self.first_entry(&shard);
        self.put_shard(day, shard);
    }

    /// Removes a shard as a whole.
    pub fn remove(&mut self, day: u32) {
        let Some(shard) = self.shard(day) else { return };
        self.rows.delete(Table::Day, &keys::day_key(NAMESPACE, day));
        self.rows.delete(Table::Object, &keys::object(&Self::object(day)));
        // Both tables' keys begin with the shard's number.
        let (from, to) = keys::entry_range(shard.number);
        self.rows.delete_range(Table::Entry, &from, &to);
        self.rows.delete_range(Table::Index, &from, &to);
    }

    /// Deletes an entry as if the store had lost it.
    pub fn delete_entry_row(&mut self, day: u32, sequence: u64) {
        let shard = self.shard(day).expect("the test has made this shard");
        self.rows.delete(Table::Entry, &keys::entry(shard.number, sequence));
    }

    /// Tampers with an entry, like an attacker with write access to this node's files.
    pub fn change_entry(&mut self, day: u32, sequence: u64) {
        let key =
            keys::entry(self.shard(day).expect("the test has made this shard").number, sequence);
        let mut value = self.rows.get(Table::Entry, &key).unwrap().expect("an entry");
        let last = value.len() - 2;
        value[last] ^= 1;
        self.rows.put(Table::Entry, key, value);
    }

    /// Returns the entries that match a filter, in ascending order, by checking every entry.
    pub fn filter_by_full_scan(&self, day: Option<u32>, filter: &Filter) -> Vec<Vec<u8>> {
        let days = self.rows.table(Table::Day);
        let days = days.map(|(key, _)| u32::from_be_bytes(*key.last_chunk().unwrap()));
        let mut found = Vec::new();
        for day in days.filter(|of| day.is_none_or(|day| day == *of)) {
            let number = self.shard(day).unwrap().number;
            let (from, to) = keys::entry_range(number);
            for (_, value) in self.rows.scan(Table::Entry, &from, &to, usize::MAX).unwrap() {
                let entry = EntryRecord::decode(&value).unwrap();
                let json: serde_json::Value = serde_json::from_slice(entry.body).unwrap();
                if filter.start_ms.is_none_or(|start| entry.at_ms >= start)
                    && filter.end_ms.is_none_or(|end| entry.at_ms <= end)
                    && filter.texts.iter().all(|(field, values)| {
                        values.iter().any(|text| json[field.name()] == **text)
                    })
                    && filter.details.iter().all(|(path, values)| {
                        let found = json["details"][path.as_str()].to_string();
                        values.iter().any(|value| value.as_json() == found)
                    })
                {
                    found.push(entry.body.to_vec());
                }
            }
        }
        found
    }

    pub fn shard(&self, day: u32) -> Option<Shard> {
        let key = keys::object(&Self::object(day));
        match read::<ObjectRecord>(&self.rows, Table::Object, &key).unwrap()?.state {
            ObjectState::Shard(shard) => Some(shard),
            ObjectState::Limiter(_) => None,
        }
    }

    /// The time and the terms of a shard's first entry.
    fn first_entry(&self, shard: &Shard) -> (u64, Terms) {
        let key = keys::entry(shard.number, shard.first_sequence);
        let value = self.rows.get(Table::Entry, &key).unwrap().expect("a shard has entries");
        let entry = EntryRecord::decode(&value).unwrap();
        (entry.at_ms, entry.terms)
    }

    fn put_shard(&mut self, day: u32, shard: Shard) {
        let state = ObjectState::Shard(shard);
        let record = ObjectRecord { name: None, created_ms: 0, state };
        self.rows.put(Table::Object, keys::object(&Self::object(day)), codec::encode(&record));
    }
}
