//! A copy that cannot record a view.

use std::fs;

use super::*;
use crate::transport::examine;

#[test]
fn copy_that_cannot_record_a_view_stays_open_and_remembers_its_writer() {
    let scene = Scene::new();
    let replica = scene.run();
    scene.create(&replica).unwrap();
    let mut control = scene.open(&replica, &scene.hello(1, 1)).unwrap();
    let mut queue = scene.open(&replica, &Hello { channel: 1, ..scene.hello(1, 1) }).unwrap();
    assert_eq!(queue.write(0, &pattern(1, 512)), Reply::Done);
    let incarnation = control.welcome.incarnation;

    let obstacle = scene.dir().join("view.json.new");
    fs::create_dir(&obstacle).unwrap();
    assert_eq!(control.accept(scene.view(2)), Reply::Failed(libc::EIO));
    assert_eq!(queue.read(0, 512), pattern(1, 512));

    // The writer ends its session.
    drop((control, queue));
    for _ in 0..20 {
        let configs = scene.node("node-z");
        let (examined, presence) =
            examine(&replica.address, &node("node-b"), &configs, scene.volume, deadline()).unwrap();
        assert_eq!(examined.view.number, ViewNumber(1));
        assert_eq!((presence.attachment, presence.guest_is_running), (Some(scene.writer.attachment), true));
    }

    fs::remove_dir(obstacle).unwrap();
    let mut control = scene.open(&replica, &scene.hello(2, 2)).unwrap();
    assert_eq!((control.welcome.incarnation, control.welcome.accepted), (incarnation, ViewNumber(1)));
    assert_eq!(control.accept(scene.view(2)), Reply::Done);
    assert_eq!(control.rows()[0], Row { written: ViewNumber(2).into(), intent: true });
}
