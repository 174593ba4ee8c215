using System.Collections.Concurrent;
using System.Text;
using Akka.Streams.Dsl;

namespace Cairn.Tests;

public sealed class SecurityTests(SecuredCluster secured, ITestOutputHelper output) : IClassFixture<SecuredCluster>
{
    [Fact]
    public async Task Certificate_or_token_gives_its_own_grants()
    {
        using var orders = new CairnClient(As("ours/orders") with { ServerName = "cairn.test" });
        using var carts = new CairnClient(secured.Anonymous with { Token = "fixed" });
        Assert.True(await MayWriteAsync(orders, "order|"));
        Assert.True(await MayWriteAsync(carts, "cart|"));
        Assert.False(await MayWriteAsync(orders, "cart|"));
        var denied = await Assert.ThrowsAsync<CairnException>(
            () => orders.SaveSnapshotAsync(new() { PersistenceId = "cart|1" }, new byte[4 << 20]));
        Assert.Equal(Wire.Reason.Denied, denied.Failure.Reason);
    }

    [Fact]
    public async Task Member_needs_the_grant_consume_and_a_change_needs_the_role_admin()
    {
        using var plugins = new PluginTest(secured.Cluster.Endpoints, output, $"""
            cairn.client.tls.ca-file = "{secured.PathOf("ours/ca.crt")}"
            cairn.client.token-file = "{secured.Replace("consumer.token", "fixed")}"
            """);
        using var admin = new CairnClient(secured.Anonymous with { Token = "operator" });
        var id = Ids.InHalf(0, "cart|");
        await plugins.WriteAsync(id, 1, "a");
        await admin.Group("cart|granted").CreateAsync(new() { PersistenceIdPrefix = id });
        await admin.Group("cart|readable").CreateAsync(new() { PersistenceIdPrefix = id });

        Assert.Equal("a", (await plugins.AllAsync(plugins.Queries.Consume("cart|granted").Take(1))).Single().Envelopes.Single().Event);
        var change = await Assert.ThrowsAsync<CairnException>(() => plugins.Queries.Group("cart|granted").PauseAsync());
        Assert.Equal(Wire.Reason.Denied, change.Failure.Reason);
        var error = await Assert.ThrowsAsync<CairnException>(() => plugins.AllAsync(plugins.Queries.Consume("cart|readable")));
        Assert.Equal(Wire.Reason.Denied, error.Failure.Reason);
        Assert.Contains("consume = ", error.Failure.Message);
        Assert.EndsWith(error.Failure.Message, error.Message);
    }

    [Fact]
    public async Task Wrong_credentials_fail_without_an_unknown_outcome()
    {
        (ClientSettings Settings, string Explanation)[] cases =
        [
            (secured.Anonymous, "token"),
            (secured.Anonymous with { Token = "wrong-secret" }, "token"),
            (As("ours/orders") with { CaFile = secured.PathOf("foreign/ca.crt") }, "CA file"),
            (As("ours/orders") with { ServerName = "other.test" }, "host name"),
            (secured.Anonymous with { CaFile = null }, "TLS"),
        ];
        foreach (var (settings, explanation) in cases)
        {
            using var client = new CairnClient(settings with { Timeout = Eventually.Deadline });
            var error = await Assert.ThrowsAsync<CairnException>(() => client.WriteAsync(Requests.Write("order|refused", 1)));
            Assert.True(error.Failure.Reason == Wire.Reason.Unauthenticated && error.Message.Contains(explanation), error.Message);
            Assert.DoesNotContain("wrong-secret", $"{error} {settings}");
        }
    }

    [Fact]
    public async Task Certificate_of_another_authority_is_named_as_a_cause()
    {
        using var client = new CairnClient(As("foreign/orders") with { Timeout = TimeSpan.FromSeconds(5) });
        var error = await Assert.ThrowsAsync<CairnException>(() => client.WriteAsync(Requests.Write("order|refused", 1)));
        Assert.Contains("client certificate", error.Message);
    }

    [Fact]
    public async Task Rotated_token_is_used_by_calls_and_by_open_streams()
    {
        using var client = new CairnClient(secured.Anonymous with { TokenFile = secured.Replace("rotating.token", "first\n") });
        await client.WriteAsync(Requests.Write("cart|rotating", 1));
        var followed = client.FollowAsync("cart|rotating", 1, 2).SelectMany(page => page).CountAsync();

        secured.WritePolicy("second");
        foreach (var address in secured.Cluster.Addresses)
        {
            using var probe = new CairnClient(secured.Anonymous with { Endpoints = address, Token = "second" });
            await Eventually.HoldsAsync("the node has the new policy", () => MayWriteAsync(probe, "cart|"));
        }
        secured.Replace("rotating.token", "second\n");
        await client.WriteAsync(Requests.Write("cart|rotating", 2));
        Assert.Equal(2, await followed);
    }

    [Fact]
    public async Task Half_rotated_certificate_is_ignored_until_its_key_follows()
    {
        void Install(string from, string extension) =>
            secured.Replace($"own.{extension}", File.ReadAllText(secured.PathOf($"{from}.{extension}")));
        Install("ours/orders", "crt");
        Install("ours/orders", "key");
        var warnings = new ConcurrentQueue<string>();
        using var client = new CairnClient(As("own"), warnings.Enqueue);

        Install("ours/carts", "crt");
        await Eventually.HoldsAsync("the client warns", () => warnings.Any(warning => warning.Contains("own.key")));
        Assert.True(await MayWriteAsync(client, "order|"));
        Install("ours/carts", "key");
        await Eventually.HoldsAsync("the client uses the new certificate", () => MayWriteAsync(client, "cart|"));
    }

    [Theory]
    [InlineData("utf-8")]
    [InlineData("utf-16")]
    public async Task Files_saved_on_Windows_work(string encoding)
    {
        string Saved(string name, string text)
        {
            File.WriteAllText(secured.PathOf(name), text.ReplaceLineEndings("\r\n"), Encoding.GetEncoding(encoding));
            return secured.PathOf(name);
        }
        var authorities = $"{File.ReadAllText(secured.PathOf("foreign/ca.crt"))}\uFEFF{File.ReadAllText(secured.PathOf("ours/ca.crt"))}";
        using var client = new CairnClient(
            secured.Anonymous with { CaFile = Saved("windows.crt", authorities), TokenFile = Saved("windows.token", "fixed\n") });
        Assert.True(await MayWriteAsync(client, "cart|"));
    }

    private static async Task<bool> MayWriteAsync(CairnClient client, string prefix)
    {
        try
        {
            await client.WriteAsync(Requests.Write(Ids.InHalf(0, prefix), 1));
            return true;
        }
        catch (CairnException error) when (error.Failure.Reason is Wire.Reason.Denied or Wire.Reason.Unauthenticated)
        {
            return false;
        }
    }

    private ClientSettings As(string name) =>
        secured.Anonymous with { CertFile = secured.PathOf($"{name}.crt"), KeyFile = secured.PathOf($"{name}.key") };
}
