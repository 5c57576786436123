//! A guest's writes are on every copy, and only as ciphertext.

use std::fs;

use support::model::{BLOCK, MARK, Model};
use support::networked::{Nodes, Plan};
use support::search::Traces;
use support::workload::{Load, Manner};

mod tier_system {
    use super::*;

    #[test]
    fn copies_are_equal_and_hold_only_ciphertext() {
        let mut nodes = Nodes::start(&Plan::USUAL);
        let writer = nodes.serve(0, &[]);
        nodes.await_in_sync(0);
        let model = Model::new(Plan::USUAL.size_bytes as usize / BLOCK);
        let load = Load::start(&writer.socket, model, Manner::usual(1));
        load.await_progress(3000);
        let files = fs::read_dir(format!("/proc/{}/fd", writer.process.pid())).unwrap().count();
        assert!(files < 110, "{files} descriptors: those of queues that were never started, too");
        let model = load.finish();
        assert!(model.written() > 1000, "{} blocks were written", model.written());
        writer.process.terminate();
        nodes.assert_equal();

        let mark = MARK.to_le_bytes();
        let traces = Traces::of(&[&nodes.key()]);
        for node in 0..Plan::USUAL.nodes {
            for file in fs::read_dir(nodes.copy(node)).unwrap() {
                let path = file.unwrap().path();
                if path.is_file() {
                    let bytes = fs::read(&path).unwrap();
                    let found = bytes.windows(mark.len()).position(|window| window == mark);
                    assert_eq!(found, None, "plaintext lies in {}", path.display());
                    assert_eq!(traces.count(&bytes), 0, "the key lies in {}", path.display());
                }
            }
            assert!(fs::read(nodes.copy(node).join("data")).unwrap().iter().any(|&byte| byte != 0));
        }
    }
}
