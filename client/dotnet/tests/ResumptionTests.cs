namespace Cairn.Tests;

/// <summary>The messages that a stream sees when a deletion or a failover meets it at the worst moment.</summary>
public sealed class ResumptionTests
{
    [Fact]
    public void Start_of_a_write_waits_for_its_end()
    {
        var stream = new FollowShardResumption(new());
        Assert.Equal([1], Advance(stream, followedTo: 3, continuesAt: 4, (1, 1), (2, 2), (3, 2)));
        Assert.Empty(Advance(stream, followedTo: 3, continuesAt: null));
        Assert.Empty(Advance(stream, followedTo: 4, continuesAt: 5, (4, 2)));
        Assert.Equal([2, 3, 4, 5, 6], Advance(stream, followedTo: 6, continuesAt: null, (5, 2), (6, 6)));
    }

    [Fact]
    public void Progress_of_a_message_stays_before_the_held_events()
    {
        var message = new Wire.FollowShardResponse { FollowedTo = 2, WriteGoesOnAt = 3, Events = { EventAt(1, 1), EventAt(2, 2) } };
        new FollowShardResumption(new()).Advance(message);
        Assert.Equal(1, message.FollowedTo);
    }

    [Fact]
    public void Resumed_current_stream_ends_at_its_first_state()
    {
        var stream = new FollowShardResumption(new() { Current = true });
        stream.Advance(new() { StateTo = 2, FollowedTo = 1, Events = { EventAt(1, 1) } });
        Assert.Throws<AttemptException>(() => stream.Advance(new() { StateTo = 1 }));
        var resumed = new Wire.FollowShardResponse { StateTo = 9, FollowedTo = 3, Events = { EventAt(2, 2), EventAt(3, 3) } };
        stream.Advance(resumed);
        Assert.Equal((2, true), (resumed.Events.Single().Event.Position, stream.IsComplete));
    }

    [Fact]
    public void Resumed_replay_fails_instead_of_skipping_deleted_events()
    {
        var replay = new ReplayResumption(new() { From = 1, To = 9, Max = 9 });
        replay.Advance(new() { State = new() { Highest = 5, DeletedTo = 1 }, Events = { EventAt(2, 2).Event } });
        replay.Advance(new() { State = new() { Highest = 7, DeletedTo = 2 } });
        var error = Assert.Throws<AttemptException>(() => replay.Advance(new() { State = new() { Highest = 7, DeletedTo = 3 } }));
        Assert.Equal(Wire.Reason.Gone, error.Failure.Reason);
        error = Assert.Throws<AttemptException>(() => replay.Advance(new() { State = new() { Highest = 4 } }));
        Assert.Equal(Wire.Reason.Damaged, error.Failure.Reason);
    }

    private static Wire.ShardEvent EventAt(long position, long writeFirst) =>
        new()
        {
            PersistenceId =
            "id",
            Event = new() { Position = position, WriteFirst = writeFirst, Event = new() { SequenceNumber = position } }
        };

    private static long[] Advance(
        FollowShardResumption stream, long followedTo, long? continuesAt, params (long Position, long WriteFirst)[] events)
    {
        var message = new Wire.FollowShardResponse
        {
            FollowedTo =
            followedTo,
            Events = { events.Select(item => EventAt(item.Position, item.WriteFirst)) }
        };
        if (continuesAt is { } position)
        {
            message.WriteGoesOnAt = position;
        }
        stream.Advance(message);
        return [.. message.Events.Select(item => item.Event.Position)];
    }
}
