using System.Collections.Immutable;
using Akka.Actor;
using Akka.Persistence.Journal;
using Cairn.Client;

namespace Akka.Persistence.Cairn.Journal;

/// <summary>The journal plugin, <c>akka.persistence.journal.cairn</c>.</summary>
public sealed class CairnJournal : AsyncWriteJournal
{
    private readonly CairnClient _client;
    private readonly Payloads _payloads;
    private readonly bool _permanentDelete;
    private readonly Appender _appender;

    /// <summary>An actor that restarts must see the write that it left in flight.</summary>
    private readonly KeyedLock _order = new();

    /// <summary>Called by Akka.NET, which names the actor after the plugin's id.</summary>
    public CairnJournal()
    {
        (_client, _payloads, _permanentDelete) = StoreSettings.OfJournal(Context.System, Self.Path.Name);
        _appender = new Appender(_client);
    }

    /// <inheritdoc/>
    public override async Task ReplayMessagesAsync(
        IActorContext context,
        string persistenceId,
        long fromSequenceNr,
        long toSequenceNr,
        long max,
        Action<IPersistentRepresentation> recoveryCallback)
    {
        await foreach (var page in _client.ReplayAsync(persistenceId, fromSequenceNr, toSequenceNr, max).ConfigureAwait(false))
        {
            foreach (var stored in page)
            {
                recoveryCallback(Deserialize(persistenceId, stored));
            }
        }
    }

    /// <inheritdoc/>
    public override Task<long> ReadHighestSequenceNrAsync(string persistenceId, long fromSequenceNr, CancellationToken cancellationToken) =>
        _order.RunAsync(persistenceId, async () =>
        {
            var highest = (await _client.HighestAsync(persistenceId, cancellationToken).ConfigureAwait(false)).Highest;
            _appender.Recovered(persistenceId, highest);
            return highest;
        });

    /// <inheritdoc/>
    protected override Task<IImmutableList<Exception?>?> WriteMessagesAsync(
        IEnumerable<AtomicWrite> messages, CancellationToken cancellationToken) =>
        Batch.Serialize(messages, _payloads) is { } batch
            ? _order.RunAsync(batch.PersistenceId, () => _appender.AppendAsync(batch, cancellationToken))
            : Task.FromResult<IImmutableList<Exception?>?>(null);

    /// <inheritdoc/>
    protected override async Task DeleteMessagesToAsync(string persistenceId, long toSequenceNr, CancellationToken cancellationToken)
    {
        // The bound is fixed before any later write, so that neither the deletion nor its retry takes later events.
        var head = await _order.RunAsync(persistenceId, () => _client.HighestAsync(persistenceId, cancellationToken)).ConfigureAwait(false);
        if (Math.Min(toSequenceNr, head.Highest) > 0)
        {
            await _client.DeleteToAsync(persistenceId, toSequenceNr, _permanentDelete, head, cancellationToken).ConfigureAwait(false);
        }
    }

    private Persistent Deserialize(string persistenceId, Wire.StoredEvent stored)
    {
        var item = stored.Event;
        if (Payloads.IsDurableState(item))
        {
            throw new InvalidOperationException($"Persistence id [{persistenceId}] holds a durable state; give the actor another id");
        }
        try
        {
            return new Persistent(
                _payloads.Deserialize(item.Payload),
                item.SequenceNumber,
                persistenceId,
                item.AdapterManifest,
                writerGuid: stored.WriterId,
                timestamp: Payloads.Ticks(stored));
        }
        catch (Exception error)
        {
            throw Payloads.Unreadable($"event {item.SequenceNumber} of [{persistenceId}]", error);
        }
    }
}
