using Akka.Persistence.Cairn.Query;
using Akka.Persistence.Query;

namespace Cairn.Tests;

public sealed class LineageTests
{
    private const string First = "00000000-0000-4000-8000-000000000001";
    private const string Second = "00000000-0000-4000-8000-000000000002";
    private const string Third = "00000000-0000-4000-8000-000000000003";

    [Fact]
    public void Stored_offsets_keep_their_layout()
    {
        Assert.Equal(1_045_116_588_526_665_735, Of(First).OffsetAt(7).Value);
        Assert.Equal(1_673_931_686_498_271_239, Of(Second, (First, 5)).OffsetAt(7).Value);
    }

    [Fact]
    public void Offset_of_an_ancestor_is_valid_up_to_its_fork()
    {
        var (first, second, third) = (Of(First), Of(Second, (First, 10)), Of(Third, (First, 10), (Second, 20)));
        Assert.Equal(10, third.PositionOf(first.OffsetAt(10)));
        Assert.Equal(20, third.PositionOf(second.OffsetAt(20)));
        Assert.Equal(third.OffsetAt(10), Assert.Throws<InvalidOffsetException>(() => third.PositionOf(first.OffsetAt(11))).RewindTo);
        Assert.Equal(third.OffsetAt(20), Assert.Throws<InvalidOffsetException>(() => third.PositionOf(second.OffsetAt(21))).RewindTo);
        Assert.True(second.OffsetAt(1).Value > first.OffsetAt(1L << 47).Value);
    }

    [Fact]
    public void Offset_from_elsewhere_fails()
    {
        Offset[] offsets = [Of(Second).OffsetAt(1), Of(Second, (First, 5)).OffsetAt(1), new Sequence(-1), Offset.TimeBasedUuid(Guid.Empty)];
        Assert.All(offsets, offset => Assert.Null(Assert.Throws<InvalidOffsetException>(() => Of(First).PositionOf(offset)).RewindTo));
    }

    [Fact]
    public void Only_positive_offsets_without_a_generation_are_foreign()
    {
        long[] values = [-1, 0, 1, (1L << 59) - 1, Of(First).OffsetAt(0).Value];
        Assert.Equal([false, false, true, true, false], values.Select(value => Lineage.IsForeign(new Sequence(value))));
    }

    [Fact]
    public void Offsets_stay_positive_after_many_restores()
    {
        var lineage = Of(First, [.. Enumerable.Repeat((Second, 1L), 40)]);
        Assert.Equal(9, lineage.PositionOf(lineage.OffsetAt(9)));
    }

    private static Lineage Of(string clusterId, params (string Id, long Fork)[] ancestors) => new(new Wire.StatusResponse
    {
        ClusterId = clusterId,
        Shards = 1,
        ShardStates =
        {
            new Wire.Shard { Ancestors =
                { ancestors.Select(item => new Wire.Shard.Types.Ancestor { ClusterId = item.Id, ForkPosition = item.Fork }) } },
        },
    });
}
