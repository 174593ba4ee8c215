using System.Collections.Immutable;
using Akka.Actor;
using Akka.Persistence;
using Akka.Persistence.Journal;

namespace Cairn.Example;

public sealed record AddItem(string Item, int Quantity);

public sealed record CheckOut;

public sealed record ItemAdded(string Item, int Quantity);

public sealed record CheckedOut(ImmutableDictionary<string, int> Items);

/// <summary>An ordinary persistent actor, which knows nothing of Cairn. It replies to each command with its contents.</summary>
public sealed class ShoppingCart : ReceivePersistentActor
{
    private ImmutableDictionary<string, int> _items = [];

    public ShoppingCart(string id)
    {
        PersistenceId = $"cart|{id}";
        Recover<ItemAdded>(Apply);
        Recover<CheckedOut>(_ => _items = []);
        Command<AddItem>(command => Persist(new ItemAdded(command.Item, command.Quantity), added =>
        {
            Apply(added);
            Sender.Tell(_items);
        }));
        Command<CheckOut>(_ => Persist(new CheckedOut(_items), checkedOut =>
        {
            _items = [];
            Sender.Tell(checkedOut.Items);
        }));
    }

    public override string PersistenceId { get; }

    private void Apply(ItemAdded added) => _items = _items.SetItem(added.Item, _items.GetValueOrDefault(added.Item) + added.Quantity);
}

public sealed class SaleTagger : IWriteEventAdapter
{
    public const string Tag = "sale";

    public string Manifest(object evt) => "";

    public object ToJournal(object evt) => new Tagged(evt, [Tag]);
}
