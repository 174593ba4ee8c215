using Akka.Hosting;
using Akka.Persistence.Hosting;
using Cairn.Client;
using Microsoft.Extensions.Diagnostics.HealthChecks;

namespace Akka.Persistence.Cairn.Hosting;

/// <summary>Health checks that ask the cluster. <c>WithHealthCheck</c> only reports the state of a plugin's circuit breaker.</summary>
public static class CairnConnectivityCheckExtensions
{
    private static readonly string[] DefaultTags = ["akka", "persistence", "cairn"];

    /// <summary>Adds a check that fails unless a node of the journal's cluster reports within 3 s that it is ready.</summary>
    public static AkkaPersistenceJournalBuilder WithConnectivityCheck(
        this AkkaPersistenceJournalBuilder builder,
        HealthStatus unHealthyStatus = HealthStatus.Unhealthy,
        string? name = null,
        IEnumerable<string>? tags = null) =>
        builder.WithCustomHealthCheck(Registration((builder.Options as CairnJournalOptions)?.PluginId, unHealthyStatus, name, tags));

    /// <summary>Adds a check that fails unless a node of the snapshot store's cluster reports within 3 s that it is ready.</summary>
    public static AkkaPersistenceSnapshotBuilder WithConnectivityCheck(
        this AkkaPersistenceSnapshotBuilder builder,
        HealthStatus unHealthyStatus = HealthStatus.Unhealthy,
        string? name = null,
        IEnumerable<string>? tags = null) =>
        builder.WithCustomHealthCheck(Registration((builder.Options as CairnSnapshotOptions)?.PluginId, unHealthyStatus, name, tags));

    private static AkkaHealthCheckRegistration Registration(
        string? pluginId, HealthStatus status, string? name, IEnumerable<string>? tags) =>
        pluginId is null
            ? throw new InvalidOperationException("This connectivity check is Cairn's; add it in a builder of WithCairnPersistence")
            : new(name ?? $"{pluginId}.connectivity", new ConnectivityCheck(pluginId, status), status, tags ?? DefaultTags);

    private sealed class ConnectivityCheck(string pluginId, HealthStatus unhealthy) : IAkkaHealthCheck
    {
        private static readonly TimeSpan Timeout = TimeSpan.FromSeconds(3);

        public async Task<HealthCheckResult> CheckHealthAsync(AkkaHealthCheckContext context, CancellationToken cancellationToken = default)
        {
            try
            {
                var client = ClientConfig.ClientFor(context.ActorSystem, Section.Of(context.ActorSystem.Settings.Config, pluginId));
                await client.CheckReadyAsync(Timeout, cancellationToken).ConfigureAwait(false);
                return HealthCheckResult.Healthy("A node of the Cairn cluster is ready");
            }
            catch (CairnException error)
            {
                return new HealthCheckResult(unhealthy, error.Message, error);
            }
        }
    }
}
