//! Enumerates the states in which a power cut or damage can leave the table's file.

use std::collections::BTreeMap;
use std::io;

use super::files::{Disk, Durability, Files, Saved, TABLE, damaged};
use super::log::Frame;

type Image = BTreeMap<&'static str, Vec<u8>>;

/// The sizes of the changes that the tests save. They make a snapshot, small and large appends, a
/// compaction, and more appends.
const CHANGES: [usize; 9] = [10, 20, 30, 40, 1_100, 50, 17_000, 60, 70];
const SECTOR: usize = 512;

#[test]
fn every_crash_state_has_the_confirmed_changes() {
    let states = save_all(None);
    println!("{states} crash states");
}

#[test]
fn every_crash_state_after_a_failed_operation_has_the_confirmed_changes() {
    let operations = Writer::after(&CHANGES).disk.operations;
    let states: usize = (1..=operations).map(|failing| save_all(Some(failing))).sum();
    println!("{states} crash states after {operations} different failures");
}

#[test]
fn append_can_stop_at_any_byte_even_if_its_value_is_a_log() {
    let mut writer = Writer::after(&[10, 20, 30]);
    let before = writer.disk.cache.clone();
    let confirmed = writer.table.clone();
    let start = used(&before[TABLE]);
    // This includes the very frame that would be valid next.
    let other = &Writer::after(&[10, 20, 30, 40]).disk.cache[TABLE];
    writer.save(other[..used(other)].to_vec()).unwrap();
    let after = &writer.disk.cache[TABLE];
    // The first bytes of a frame are zeros anyway.
    for cut in start + 8..used(after) {
        for arrived in [start..cut, cut..used(after)] {
            let mut image = before.clone();
            image.get_mut(TABLE).unwrap()[arrived.clone()].copy_from_slice(&after[arrived]);
            let saved = load(&image).unwrap();
            assert!(saved.table.as_ref().unwrap().is_torn);
            assert_eq!(table_of(saved), confirmed);
        }
    }
}

#[test]
fn damage_to_a_confirmed_frame_never_passes_for_a_crash() {
    let writer = Writer::after(&[10, 20, 30, 40]);
    assert!(!load(&writer.disk.cache).unwrap().table.unwrap().is_torn);
    let load_after = |damage: &dyn Fn(&mut Vec<u8>)| {
        let mut image = writer.disk.cache.clone();
        damage(image.get_mut(TABLE).unwrap());
        load(&image).map(table_of)
    };
    let marks = 23..55;
    for index in 0..used(&writer.disk.cache[TABLE]) {
        assert_eq!(load_after(&|log| log.truncate(index)), Err(damaged(TABLE)));
        assert_eq!(load_after(&|log| log[index..].fill(0)), Err(damaged(TABLE)));
        let expected =
            if marks.contains(&index) { Ok(writer.table.clone()) } else { Err(damaged(TABLE)) };
        assert_eq!(load_after(&|log| log[index] ^= 1), expected);
    }
    let swap_frames = |log: &mut Vec<u8>| log[marks.end + 34..][..44 + 54].rotate_left(44);
    assert_eq!(load_after(&swap_frames), Err(damaged(TABLE)));
}

/// Saves [`CHANGES`], checks every state that a power cut could leave, and returns their number.
fn save_all(failing_operation: Option<usize>) -> usize {
    let mut writer = Writer::after(&[]);
    writer.disk.failing_operation = failing_operation;
    // The confirmed table, and those that were attempted since.
    let mut allowed = vec![Vec::new()];
    let mut count = 0;
    let mut check = |images: Vec<Image>, allowed: &[Vec<u8>]| {
        for image in images {
            assert!(allowed.contains(&table_of(load(&image).unwrap())));
            count += 1;
        }
    };
    for len in CHANGES {
        let result = writer.save(vec![len as u8; len]);
        allowed.push(writer.table.clone());
        check(std::mem::take(&mut writer.disk.interruptions), &allowed);
        if result.is_ok() {
            allowed = vec![writer.table.clone()];
        }
        check(writer.disk.crash_states(), &allowed);
    }
    count
}

fn load(image: &Image) -> Result<Saved, String> {
    Saved::load("c", &|name| image.get(name).cloned().ok_or(io::ErrorKind::NotFound.into()))
}

fn table_of(saved: Saved) -> Vec<u8> {
    let Some(log) = saved.table else { return Vec::new() };
    let parts = [log.snapshot].into_iter().chain(log.appended);
    parts.map(|part| part.body).collect::<Vec<_>>().concat()
}

/// Where the zeros at the end of a log begin.
fn used(log: &[u8]) -> usize {
    log.iter().rposition(|byte| *byte != 0).unwrap() + 1
}

/// Saves a table that is simply all changes back to back.
struct Writer {
    files: Files,
    disk: ModelDisk,
    table: Vec<u8>,
}

impl Writer {
    fn after(changes: &[usize]) -> Writer {
        let files = Files::new("c".to_owned());
        let mut writer = Writer { files, disk: ModelDisk::default(), table: Vec::new() };
        for len in changes {
            writer.save(vec![*len as u8; *len]).unwrap();
        }
        writer
    }

    fn save(&mut self, change: Vec<u8>) -> io::Result<()> {
        self.table.extend_from_slice(&change);
        if self.files.append(&mut self.disk, Frame { saved_ms: 1, body: change })? {
            return Ok(());
        }
        self.files.compact(&mut self.disk, Frame { saved_ms: 1, body: self.table.clone() })
    }
}

/// A disk that promises no more than [`Disk`] requires.
#[derive(Default)]
struct ModelDisk {
    /// What a reader would see now.
    cache: Image,
    /// What a power cut can do to that, oldest first.
    doubts: Vec<(&'static str, Doubt)>,
    /// The crash states in the middle of the operations so far.
    interruptions: Vec<Image>,
    operations: usize,
    failing_operation: Option<usize>,
}

/// A change that may not be on the disk, with what was there before.
enum Doubt {
    File(Option<Vec<u8>>),
    Sector { offset: usize, old: Vec<u8> },
}

impl ModelDisk {
    fn crash_states(&self) -> Vec<Image> {
        let mut images = vec![self.cache.clone()];
        // The images with the file that the remaining doubts are about.
        let mut earlier = images.clone();
        for (name, doubt) in self.doubts.iter().rev() {
            let outcomes: Vec<Image> =
                earlier.iter().flat_map(|it| doubt.outcomes(name, it)).collect();
            if matches!(doubt, Doubt::File(_)) {
                earlier.clear();
            }
            earlier.extend(outcomes.clone());
            images.extend(outcomes);
        }
        images
    }

    /// Ends an operation, which may be the one that fails.
    fn finish(&mut self, name: &str, durability: Durability) -> io::Result<()> {
        self.interruptions.extend(self.crash_states());
        self.operations += 1;
        if self.failing_operation == Some(self.operations) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        if durability == Durability::Synced {
            self.doubts.retain(|(other, _)| *other != name);
        }
        Ok(())
    }
}

impl Doubt {
    /// The images in which this change has not arrived intact.
    fn outcomes(&self, name: &'static str, image: &Image) -> Vec<Image> {
        let with_file = |file: Option<Vec<u8>>| {
            let mut image = image.clone();
            image.remove(name);
            image.extend(file.map(|file| (name, file)));
            image
        };
        match self {
            Doubt::File(old) => vec![with_file(old.clone())],
            Doubt::Sector { offset, old } => {
                let Some(file) = image.get(name) else { return Vec::new() };
                let with_sector = |bytes: Vec<u8>| {
                    let mut file = file.clone();
                    file[*offset..][..bytes.len()].copy_from_slice(&bytes);
                    with_file(Some(file))
                };
                [old.clone(), vec![0; old.len()], vec![0xa5; old.len()]].map(with_sector).into()
            }
        }
    }
}

impl Disk for ModelDisk {
    fn replace(&mut self, name: &'static str, bytes: Vec<u8>) -> io::Result<()> {
        let old = self.cache.insert(name, bytes);
        self.doubts.push((name, Doubt::File(old)));
        self.finish(name, Durability::Synced)
    }

    fn write_at(
        &mut self,
        name: &'static str,
        mut offset: usize,
        bytes: &[u8],
        durability: Durability,
    ) -> io::Result<()> {
        for new in bytes.chunks(SECTOR) {
            let part = &mut self.cache.get_mut(name).unwrap()[offset..][..new.len()];
            self.doubts.push((name, Doubt::Sector { offset, old: part.to_vec() }));
            part.copy_from_slice(new);
            offset += new.len();
        }
        self.finish(name, durability)
    }

    fn is_untouched(&self, name: &str) -> bool {
        self.cache.contains_key(name)
    }
}
