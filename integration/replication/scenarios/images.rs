//! Images go into a volume with several copies, and out of it, the way that a guest's requests go.

use std::fs;

use support::guest::Guest;
use support::model::BLOCK;
use support::networked::{Nodes, Plan, succeed};
use support::nodes::fail;
use support::pattern::pattern;

#[test]
fn image_is_imported_into_every_copy_and_exported_from_any_node() {
    let mut nodes = Nodes::start(&Plan { diskless: 1, ..Plan::USUAL });
    let size = Plan::USUAL.size_bytes as usize;
    // On a node with a copy, and on one without.
    for (node, seed) in [(0, 1), (3, 2)] {
        let mut content = [pattern(seed, 3 << 20), vec![0; 1 << 20], pattern(seed + 7, (2 << 20) + 512)].concat();
        fs::write(nodes.path("in"), &content).unwrap();
        let said = succeed(&mut nodes.image(node, "import", "in"));
        assert!(String::from_utf8_lossy(&said.stdout).contains("imported "), "{said:?}");
        nodes.assert_equal();
        content.resize(size, 0);
        for (index, from) in [1, 3].into_iter().enumerate() {
            let file = format!("out-{node}-{index}");
            succeed(&mut nodes.image(from, "export", &file));
            assert!(fs::read(nodes.path(&file)).unwrap() == content, "exported on node {from}");
        }
    }

    // Not under a guest.
    let writer = nodes.serve(0, &[]);
    let mut guest = Guest::connect(&writer.socket);
    guest.write(0, &[1; BLOCK]);
    let error = fail(&mut nodes.image(1, "import", "in"));
    assert!(error.contains("in use by a virtual machine on node node-a"), "{error}");
    let error = fail(&mut nodes.image(1, "export", "out"));
    assert!(error.contains("export DISK@NAME"), "{error}");
    guest.write(BLOCK as u64, &[2; BLOCK]);
    drop(guest);
    writer.process.terminate();
    nodes.assert_equal();
}
