//! An audit log in memory for tests, with a minimal writer.

use tallykeep_machine::audit::{EntryReader, EntryRecord, store};
use tallykeep_machine::{
    NamespaceId, ObjectId, ObjectRecord, ObjectRef, ObjectState, Shard, Table, TimeRegression,
    View, keys, read,
};
use tallykeep_memory::Memory;
use tallykeep_primitives::codec;
use tallykeep_tlog::SALT_BYTES;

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

/// The values of the fields that a filter can match: `type`, `action`, `userId`, `ip`.
pub type Texts = [Option<&'static str>; 4];

impl Log {
    /// Returns a reference to the shard for `day`.
    pub fn object(day: u32) -> ObjectRef {
        let mut id = [7; 16];
        // Scramble the day, because real object ids are hashes and do not sort by day.
        id[..4].copy_from_slice(&day.wrapping_mul(0x9E37_79B9).to_be_bytes());
        ObjectRef { namespace: NAMESPACE, id: ObjectId(id), name: None }
    }

    /// Appends an entry as the state machine does, and returns its body.
    pub fn append(&mut self, day: u32, at_ms: u64, texts: Texts) -> Vec<u8> {
        let details = format!(r#""details":{{"n":{}}}"#, (self.entries + 1) % 3);
        self.append_with(day, at_ms, texts, &details)
    }

    /// Like [`Self::append`], with the JSON of the other fields.
    pub fn append_with(&mut self, day: u32, at_ms: u64, texts: Texts, fields: &str) -> Vec<u8> {
        let [type_, action, user_id, ip] = texts;
        let indexed = [type_, action, user_id, ip, None, None];
        self.entries += 1;
        let mut body = format!("{{\"id\":\"{}\",\"timestamp\":{at_ms}", self.entries);
        for (name, text) in ["type", "action", "userId", "ip"].iter().zip(texts) {
            if let Some(text) = text {
                body += &format!(",\"{name}\":{}", serde_json::to_string(text).unwrap());
            }
        }
        body += &format!(",{fields}}}");
        let body = body.into_bytes();

        let mut shard = self.shard(day).unwrap_or_else(|| {
            self.shards += 1;
            let id = Self::object(day).id.0.to_vec();
            self.rows.put(Table::Day, keys::day_key(NAMESPACE, day), id);
            Shard {
                number: self.shards,
                title: "a".to_owned(),
                day: Some(day),
                first_ms: at_ms,
                last_ms: at_ms,
                ..Shard::default()
            }
        });
        if at_ms < shard.last_ms {
            let sequence = shard.next_sequence;
            let from_ms = shard.last_ms;
            shard.steps_back.push(TimeRegression { sequence, from_ms, to_ms: at_ms });
        }
        let sequence = shard.next_sequence;
        let entry = EntryRecord::new(at_ms, indexed, [3; SALT_BYTES], &body);
        self.rows.update(|rows| store::push(rows, &mut shard, entry));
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
        shard.last_ms = at_ms;
        self.put_shard(day, shard);
        body
    }

    /// Removes the first entries of a shard.
    pub fn expire(&mut self, day: u32, entries: u64) {
        let mut shard = self.shard(day).expect("the shard exists");
        let mut reader = EntryReader::new(shard.number);
        for _ in 0..entries.min(shard.next_sequence - shard.first_sequence - 1) {
            let sequence = shard.first_sequence;
            let leaf = reader.get(&self.rows, sequence).unwrap().leaf();
            self.rows.put(Table::Tree, keys::tree_node_key(shard.number, 0, sequence), leaf);
            self.rows.update(|rows| store::remove_first(rows, &mut shard));
        }
        shard.first_ms = reader.time_ms(&self.rows, shard.first_sequence).unwrap();
        self.put_shard(day, shard);
    }

    /// Removes a shard as a whole.
    pub fn remove(&mut self, day: u32) {
        let Some(shard) = self.shard(day) else { return };
        self.rows.delete(Table::Day, &keys::day_key(NAMESPACE, day));
        self.rows.delete(Table::Object, &keys::object(&Self::object(day)));
        let (from, to) = keys::entry_range(shard.number);
        store::TABLES.into_iter().for_each(|table| self.rows.delete_range(table, &from, &to));
        self.rows.delete_range(Table::Index, &from, &to);
    }

    /// Deletes an entry as if the store had lost it.
    pub fn delete_entry_row(&mut self, day: u32, sequence: u64) {
        let shard = self.shard(day).expect("the shard exists");
        self.rows.delete(Table::Entry, &keys::entry(shard.number, sequence));
    }

    /// Tampers with an entry, like an attacker with write access to this node's files.
    pub fn change_entry(&mut self, day: u32, sequence: u64) {
        let key = keys::entry(self.shard(day).expect("the shard exists").number, sequence);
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
        let entries = self.rows.entries();
        for day in days.filter(|of| day.is_none_or(|day| day == *of)) {
            let number = self.shard(day).unwrap().number;
            let (from, to) = keys::entry_range(number);
            for (_, value) in entries.range(from..to) {
                let entry = EntryRecord::decode(value).unwrap();
                let json: serde_json::Value = serde_json::from_slice(entry.body).unwrap();
                if filter.start_ms.is_none_or(|start| entry.at_ms >= start)
                    && filter.end_ms.is_none_or(|end| entry.at_ms <= end)
                    && tallykeep_machine::Field::ALL.iter().all(|field| {
                        let [values, prefixes, excluded] =
                            [&filter.texts, &filter.prefixes, &filter.excluded_texts]
                                .map(|all| all.get(field).cloned().unwrap_or_default());
                        let is_open = values.is_empty() && prefixes.is_empty();
                        let Some(text) = json[field.name()].as_str() else { return is_open };
                        let has_prefix = prefixes.iter().any(|prefix| text.starts_with(prefix));
                        (is_open || has_prefix || values.contains(text)) && !excluded.contains(text)
                    })
                    && filter.excluded_details.iter().all(|(path, values)| {
                        let found = json["details"][path.as_str()].to_string();
                        values.iter().all(|value| value.as_json() != found)
                    })
                    && filter.contains.as_ref().is_none_or(|text| {
                        let values = json.as_object().unwrap().values();
                        // `details.n` is the only number besides the timestamp, which is not searched.
                        values.filter_map(|value| value.as_str()).any(|value| value.contains(text))
                            || json["details"]
                                .get("n")
                                .is_some_and(|n| n.to_string().contains(text))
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

    fn put_shard(&mut self, day: u32, shard: Shard) {
        let state = ObjectState::Shard(shard);
        let record = ObjectRecord { name: None, created_ms: 0, state };
        self.rows.put(Table::Object, keys::object(&Self::object(day)), codec::encode(&record));
    }
}
