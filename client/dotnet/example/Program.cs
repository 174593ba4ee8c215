// Fills sharded shopping carts, checks them out, and prints what a projection has counted. CAIRN_ENDPOINTS names the cluster.
using System.Threading.Channels;
using Akka.Actor;
using Akka.Cluster;
using Akka.Cluster.Hosting;
using Akka.Cluster.Sharding;
using Akka.Hosting;
using Akka.Persistence.Cairn.Hosting;
using Akka.Remote.Hosting;
using Cairn.Example;
using Microsoft.Extensions.DependencyInjection;
using Microsoft.Extensions.Hosting;

var counted = Channel.CreateUnbounded<(string CartId, Sales Sales)>();
Action<string, Sales> publish = (cartId, sales) => counted.Writer.TryWrite((cartId, sales));

var builder = Host.CreateEmptyApplicationBuilder(null);
builder.Services.AddAkka("shop", akka => akka
    .AddHocon("akka.loglevel = ERROR, akka.stdout-loglevel = ERROR", HoconAddMode.Prepend)
    .WithCairnPersistence(journalBuilder: journal => journal.AddWriteEventAdapter<SaleTagger>("sales", [typeof(CheckedOut)]))
    .WithRemoting("127.0.0.1", 0)
    .WithClustering()
    .WithShardRegion<ShoppingCart>(
        "carts",
        id => Props.Create(() => new ShoppingCart(id)),
        HashCodeMessageExtractor.Create(10, _ => null),
        new ShardOptions { StateStoreMode = StateStoreMode.DData })
    .WithActors((system, _) => system.ActorOf(SalesProjection.Supervised(publish), "sales")));

using var host = builder.Build();
await host.StartAsync();
var cluster = Cluster.Get(host.Services.GetRequiredService<ActorSystem>());
await cluster.JoinAsync(cluster.SelfAddress);

var carts = host.Services.GetRequiredService<ActorRegistry>().Get<ShoppingCart>();
var patience = TimeSpan.FromSeconds(60);
Task<Line[]> Send(string cart, object command) => carts.Ask<Line[]>(new ShardingEnvelope(cart, command), patience);
static string Describe(IEnumerable<Line> lines) => string.Join(", ", lines);

foreach (var (cart, item, quantity) in new[] { ("1", "socks", 2), ("2", "socks", 3), ("1", "boots", 1), ("3", "maps", 4) })
{
    Console.WriteLine($"Cart {cart} holds {Describe(await Send(cart, new AddItem(new Line(item, quantity))))}");
}
foreach (var cart in Enumerable.Range(1, 2).Select(number => $"{number}"))
{
    await Send(cart, new CheckOut());
    var (cartId, sales) = await counted.Reader.ReadAsync().AsTask().WaitAsync(patience);
    Console.WriteLine($"Sold after the checkout of {cartId}: {Describe(sales.Totals)} (offset {sales.Offset})");
}
await host.StopAsync();
