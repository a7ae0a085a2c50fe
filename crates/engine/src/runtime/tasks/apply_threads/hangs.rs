//! Replaces the apply threads that are stuck in the application's code.

use super::{ApplyThread, Common, millis};
use crate::io::{TaskKind, biased_select};
use crate::runtime::Frontend;
use std::sync::{Arc, Mutex};
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// More stuck threads than this are not replaced.
const REPLACEMENTS_MAX: usize = 256;

/// Runs until the member stops. `template` is cloned for each new thread, which then stays.
pub(super) async fn watch<F: Frontend>(template: ApplyThread<F>, common: Arc<Mutex<Common<F>>>) {
    let shared = &template.router.shared;
    let mut replacements = Vec::new();

    loop {
        biased_select! {
            () = shared.stopping() => break,
            () = shared.io.clock.sleep_until(template.now() + CHECK_INTERVAL) => {},
        }

        // The lock may be held by a slow `flush`, and this task shares its thread.
        let Ok(mut locked) = common.try_lock() else { continue };
        let hung_before = locked.worker.hung();
        let effects = locked.worker.set_aside_hung(millis(template.now()));
        let Some(effects) = template.stop_on_error(&mut locked.worker, effects) else { break };
        template.router.execute_all(effects);

        let hung = locked.worker.hung();
        drop(locked);
        if hung > hung_before {
            template.router.idle_threads.wanted.notify_one();
        }

        while replacements.len() < hung.min(REPLACEMENTS_MAX) {
            let thread = template.sibling().join(common.clone());
            replacements.push(shared.io.tasks.spawn(
                "state",
                TaskKind::Dedicated,
                Box::pin(thread),
            ));
        }
    }

    for replacement in replacements {
        replacement.finished().await;
    }
}
