using Akka.Actor;
using Akka.Persistence;
using Akka.Persistence.Journal;

namespace Cairn.Example;

public sealed record Line(string Item, int Quantity)
{
    /// <summary>One line for each item, in order.</summary>
    public static Line[] Sum(IEnumerable<Line> lines) =>
        [.. lines.GroupBy(line => line.Item, (item, same) => new Line(item, same.Sum(line => line.Quantity))).OrderBy(line => line.Item)];

    public override string ToString() => $"{Quantity} {Item}";
}

public sealed record AddItem(Line Line);

public sealed record CheckOut;

public sealed record ItemAdded(Line Line);

public sealed record CheckedOut(Line[] Lines);

/// <summary>An ordinary persistent actor, which knows nothing of Cairn. It replies to each command with its contents.</summary>
public sealed class ShoppingCart : ReceivePersistentActor
{
    private Line[] _lines = [];

    public ShoppingCart(string id)
    {
        PersistenceId = $"cart|{id}";
        Recover<ItemAdded>(Apply);
        Recover<CheckedOut>(_ => _lines = []);
        Command<AddItem>(command => Persist(new ItemAdded(command.Line), added =>
        {
            Apply(added);
            Sender.Tell(_lines);
        }));
        Command<CheckOut>(_ => Persist(new CheckedOut(_lines), checkedOut =>
        {
            _lines = [];
            Sender.Tell(checkedOut.Lines);
        }));
    }

    public override string PersistenceId { get; }

    private void Apply(ItemAdded added) => _lines = Line.Sum([.. _lines, added.Line]);
}

public sealed class SaleTagger : IWriteEventAdapter
{
    public const string Tag = "sale";

    public string Manifest(object evt) => "";

    public object ToJournal(object evt) => new Tagged(evt, [Tag]);
}
