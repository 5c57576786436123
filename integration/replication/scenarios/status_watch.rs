//! `sealblk volume status --watch` in a terminal.

use std::time::Duration;

use support::PATIENCE;
use support::guest::Guest;
use support::networked::{Nodes, Plan};
use support::pattern::pattern;
use support::proxy::Weather;
use support::terminal::Terminal;

mod tier_long {
    use super::*;

    #[test]
    fn status_watch_shows_resync_progress() {
        let mut nodes = Nodes::start(&Plan { proxies: true, ..Plan::USUAL });
        let writer = nodes.serve(0, &[]);
        nodes.await_in_sync(0);
        let mut guest = Guest::connect(&writer.socket);
        guest.stay();
        nodes.kill_replica(1);
        nodes.await_out_of_sync(0, 1);
        (0..64).for_each(|mib| guest.write(mib << 20, &pattern(mib, 1 << 20)));
        guest.flush();

        let mut terminal = Terminal::start(nodes.ask_for_status(0).arg("--watch"));
        terminal.await_shown("one that is away", |shown| shown.contains("node-b offline"));
        // Far below the peer timeout, and slow enough for the progress bar to be seen.
        nodes.proxy(1).set(Weather { delay: Duration::from_millis(300), ..Weather::default() });
        nodes.start_replica(1);
        terminal.await_shown("a bar that grows", |shown| percents(shown).any(|percent| (1..100).contains(&percent)));
        nodes.proxy(1).set(Weather::default());
        nodes.await_in_sync(0);
        terminal.await_shown("one in sync", |shown| shown.contains("node-b in sync"));
        assert!(terminal.shown().contains("node-a in sync"), "{:?}", terminal.shown());

        terminal.press_ctrl('c');
        let (status, shown) = terminal.end(PATIENCE);
        assert_eq!(status.code(), Some(0), "{shown:?}");
        assert!(shown.ends_with("\r\n"), "the prompt would follow in the same line: {shown:?}");
        // The writer is not affected by the status command that has ended.
        guest.write(0, &[1; 4096]);
        drop(guest);
        writer.process.terminate();
        nodes.assert_equal();
    }
}

/// Every percentage that the progress bar of node-b has shown.
fn percents(shown: &str) -> impl Iterator<Item = u32> {
    let bars = shown.split("resync of node-b").skip(1);
    bars.filter_map(|bar| bar.split_once(" %")?.0.rsplit('(').next()?.parse().ok())
}
