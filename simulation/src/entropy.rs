//! Intercepts `getrandom` and `clock_gettime`, the last two sources of nondeterminism.
//!
//! Cairn's own code gets randomness and time injected. Libraries do not: std's hash map keys, a queue's jitter, log timestamps.
//! On a simulation thread, both calls are served from the simulation. On every other thread they go to the OS, so that fjall's
//! threads, for example, never draw from the simulation's generator.
//!
//! Invariants:
//! - A thread's random bytes depend only on its seed, never on another thread.
//! - Time advances only when the simulator advances it.

use std::cell::Cell;
use std::time::Duration;

/// Wall-clock time at the start of every run: 2026-01-01 UTC, in seconds since the Unix epoch.
const EPOCH_SECONDS: u64 = 1_767_225_600;

#[derive(Clone, Copy)]
struct Simulated {
    /// State of the generator (SplitMix64).
    random: u64,
    /// Nanoseconds since the start of the run.
    elapsed: u64,
}

thread_local! {
    // No destructor and no allocation, because the allocator may make the intercepted calls.
    static SIMULATED: Cell<Option<Simulated>> = const { Cell::new(None) };
}

/// While this guard lives, the thread's randomness and time come from the simulation.
pub(crate) struct Interception(());

impl Interception {
    /// Starts intercepting on the current thread.
    pub(crate) fn start(seed: u64) -> Self {
        SIMULATED.set(Some(Simulated { random: seed, elapsed: 0 }));
        Self(())
    }

    /// Sets the simulated time since the start of the run.
    pub(crate) fn set_elapsed(&self, elapsed: Duration) {
        let nanos = u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX);
        SIMULATED.set(SIMULATED.get().map(|simulated| Simulated { elapsed: nanos, ..simulated }));
    }
}

impl Drop for Interception {
    fn drop(&mut self) {
        SIMULATED.set(None);
    }
}

/// The reason why this program cannot run deterministic simulations.
#[derive(Debug, thiserror::Error)]
pub enum NotDeterministic {
    /// tokio's scheduler is not seeded.
    #[error(
        "runs are not deterministic: this program was built without tokio's seeded scheduler. Add to .cargo/config.toml:\n\n    \
         [build]\n    rustflags = [\"--cfg\", \"tokio_unstable\"]\n\nRUSTFLAGS and a `rustflags` under [target] override that \
         setting: unset them, or add the flag there"
    )]
    Scheduler,
    /// `getrandom` is not intercepted.
    #[error(
        "runs are not deterministic: hash maps get their keys from the OS, because `getrandom` is not intercepted; link \
         cairn-simulation statically (no `-C prefer-dynamic`) and do not define your own `getrandom`"
    )]
    Randomness,
    /// `clock_gettime` is not intercepted.
    #[error("runs are not deterministic: the system clock is not intercepted; link cairn-simulation statically")]
    Clock,
}

/// Checks that this program can run deterministic simulations.
///
/// # Errors
/// `NotDeterministic`, whose message says how to fix the build.
pub fn check_determinism() -> Result<(), NotDeterministic> {
    if !cfg!(tokio_unstable) {
        return Err(NotDeterministic::Scheduler);
    }
    // Keep the linker from discarding the two functions, which nothing else references.
    std::hint::black_box(getrandom as *const ());
    std::hint::black_box(clock_gettime as *const ());
    let keys = || in_fresh_thread(|| std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), 7_u64));
    if keys() != keys() {
        return Err(NotDeterministic::Randomness);
    }
    #[expect(clippy::disallowed_methods, reason = "tests whether this call is intercepted")]
    let now = || in_fresh_thread(std::time::SystemTime::now);
    if now() != now() {
        return Err(NotDeterministic::Clock);
    }
    Ok(())
}

/// Advances tokio's task id counter to a multiple of 64, so that every run starts alike.
///
/// A runtime drops its tasks in an order that depends on their ids modulo its number of task lists, and ids are process-wide.
/// Without this, a killed node's connections would close in an order that depends on earlier runs.
pub(crate) fn align_task_ids() {
    /// A multiple of the number of task lists in a runtime.
    const STEP: u64 = 64;
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime without drivers always builds");
    runtime.block_on(async {
        loop {
            let id = tokio::spawn(async {}).id().to_string();
            // If ids ever stop being numeric, the determinism check will fail.
            if id.parse::<u64>().map_or(true, |id| id % STEP == 0) {
                return;
            }
        }
    });
}

/// Runs `work` on a new thread that is intercepted with a fixed seed.
fn in_fresh_thread<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            let _interception = Interception::start(1);
            work()
        });
        thread.join().expect("nothing here panics")
    })
}

fn next(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9E37_79B9_7F4A_7C15);
    let mut mixed = *state;
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    mixed ^ (mixed >> 31)
}

/// Replaces libc's `getrandom` in programs that link this crate.
///
/// # Safety
/// `buffer` must be valid for writes of `len` bytes.
#[expect(unsafe_code, reason = "the C library's interface")]
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(buffer: *mut libc::c_void, len: libc::size_t, flags: libc::c_uint) -> libc::ssize_t {
    let Some(mut simulated) = SIMULATED.get() else {
        // SAFETY: forwards the caller's arguments to the system call.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, len, flags) as libc::ssize_t };
    };
    // SAFETY: the caller guarantees that the buffer is valid.
    let bytes = unsafe { std::slice::from_raw_parts_mut(buffer.cast::<u8>(), len) };
    for chunk in bytes.chunks_mut(8) {
        let random_value = next(&mut simulated.random).to_le_bytes();
        chunk.copy_from_slice(&random_value[..chunk.len()]);
    }
    SIMULATED.set(Some(simulated));
    len.cast_signed()
}

/// Replaces libc's `clock_gettime` in programs that link this crate.
///
/// # Safety
/// `time` must be valid for a write.
#[expect(unsafe_code, reason = "the C library's interface")]
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> libc::c_int {
    let simulated = SIMULATED.get().filter(|_| clock != libc::CLOCK_THREAD_CPUTIME_ID && clock != libc::CLOCK_PROCESS_CPUTIME_ID);
    let Some(simulated) = simulated else {
        // SAFETY: forwards the caller's arguments to the system call.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) as libc::c_int };
    };
    let elapsed = Duration::from_nanos(simulated.elapsed) + Duration::from_secs(EPOCH_SECONDS);
    // SAFETY: the caller guarantees that the pointer is valid.
    unsafe {
        (*time).tv_sec = elapsed.as_secs().cast_signed();
        (*time).tv_nsec = i64::from(elapsed.subsec_nanos());
    }
    0
}

/// Simulated time since the start of this thread's run.
pub(crate) fn elapsed() -> Duration {
    Duration::from_nanos(SIMULATED.get().map_or(0, |simulated| simulated.elapsed))
}

/// CPU time used by this thread.
#[expect(unsafe_code, reason = "the C library's interface")]
pub(crate) fn thread_cpu() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer is to a local.
    unsafe { clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) };
    Duration::new(time.tv_sec.cast_unsigned(), u32::try_from(time.tv_nsec).unwrap_or(0))
}

/// Wall-clock time at the start of every run, in microseconds since the Unix epoch.
pub(crate) fn epoch_micros() -> i64 {
    (EPOCH_SECONDS * 1_000_000).cast_signed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_program_is_deterministic() {
        assert!(check_determinism().is_ok());
    }

    #[test]
    fn suggested_config_matches_the_workspace_config() {
        let (text, ours) = (NotDeterministic::Scheduler.to_string(), include_str!("../testdata/cargo-config.toml"));
        let shown: Vec<_> = text.lines().filter_map(|line| line.strip_prefix("    ")).collect();
        assert_eq!(shown.len(), 2, "a table and a key: {text}");
        assert!(ours.contains(&shown.join("\n")), "{shown:?}");
    }

    #[test]
    fn interception_errors_explain_how_to_link() {
        for error in [NotDeterministic::Randomness, NotDeterministic::Clock] {
            let text = error.to_string();
            assert!(
                text.contains("not deterministic") && text.to_lowercase().contains("link cairn-simulation statically"),
                "{text}"
            );
        }
    }

    #[test]
    fn only_intercepted_threads_get_repeatable_randomness() {
        let random_value = || std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), 7_u64);
        assert_eq!(in_fresh_thread(random_value), in_fresh_thread(random_value));
        let free = || std::thread::scope(|scope| scope.spawn(random_value).join().expect("nothing here panics"));
        assert_ne!(free(), free());
    }
}
