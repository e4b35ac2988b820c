"""A queue holds, admits and evicts a job, with and without durable checkpoints."""

FULL = "queue team-a: insufficient quota for cpu"


def test_a_held_job_starts_nothing_and_says_why_until_it_is_admitted(make_world, actions_of):
    world = make_world(workers=1, backups=0)
    world.held = FULL
    assert actions_of(world.reconcile()) == []
    for kind, status in (("Suspended", "True"), ("Ready", "False")):
        found = world.condition(kind)
        assert (found.status, found.reason, found.message) == (status, "Queued", FULL)
    world.held = ""
    assert actions_of(world.reconcile()) == ["Start aggregator-1", "Start worker-0-1"]
    assert world.condition("Suspended").status == "False"


def test_a_running_job_without_durable_checkpoints_stops_only_when_evicted(make_world, actions_of):
    world = make_world(checkpoint=False).up()
    world.held = FULL  # the job has just been assigned to a queue
    assert actions_of(world.reconcile()) == []
    assert world.status.phase == "Running"

    world.evicted = True
    assert actions_of(world.reconcile()) == ["SendDesired"]
    (event,) = world.events("Suspending")
    assert event.kind == "Warning"
    assert "training will restart from the beginning" in event.message
    world.obey()
    assert world.reconcile().status.phase == "Suspended"


def test_a_user_suspension_takes_precedence_over_the_queue(make_world):
    world = make_world(suspend=True)
    world.held = FULL
    world.reconcile()
    assert world.condition("Suspended").reason == "Suspended"
