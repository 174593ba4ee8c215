using Akka.Hosting;
using Microsoft.Extensions.DependencyInjection;
using Microsoft.Extensions.Hosting;

namespace Cairn.Tests.Support;

/// <summary>An application on Akka.Hosting.</summary>
public sealed class Application(IHost host) : IAsyncDisposable
{
    public IServiceProvider Services => host.Services;

    public ActorSystem System => Services.GetRequiredService<ActorSystem>();

    public static async Task<Application> StartAsync(Action<AkkaConfigurationBuilder> configure)
    {
        var builder = Host.CreateEmptyApplicationBuilder(null);
        builder.Services.AddHealthChecks();
        builder.Services.AddAkka("test", akka =>
            configure(akka.AddHocon("akka.loglevel = WARNING, akka.actor.ask-timeout = 90s", HoconAddMode.Prepend)));
        var host = builder.Build();
        await host.StartAsync();
        return new Application(host);
    }

    public async ValueTask DisposeAsync()
    {
        await host.StopAsync();
        host.Dispose();
    }
}
