using System.Text;
using Akka.Persistence.Journal;
using Akka.Serialization;

namespace Cairn.Tests.Support;

/// <summary>Two texts make its serializer fail.</summary>
public sealed record Custom(string Text)
{
    public static Custom Unwritable => new("unwritable");

    public static Custom Unreadable => new("unreadable");
}

public sealed class CustomSerializer(ExtendedActorSystem system) : SerializerWithStringManifest(system)
{
    public override int Identifier => 4711;

    public override string Manifest(object o) => "custom-v1";

    public override byte[] ToBinary(object obj)
    {
        Assert.NotNull(Serialization.GetCurrentTransportInformation());
        return obj.Equals(Custom.Unwritable) ? throw new FormatException("cannot write") : Encoding.UTF8.GetBytes(((Custom)obj).Text);
    }

    public override object FromBinary(byte[] bytes, string manifest)
    {
        Assert.NotNull(Serialization.GetCurrentTransportInformation());
        Assert.Equal("custom-v1", manifest);
        var custom = new Custom(Encoding.UTF8.GetString(bytes));
        return custom == Custom.Unreadable ? throw new FormatException("cannot read") : custom;
    }
}

/// <summary>It is stored as its text, with a tag and an adapter manifest, and is read as one event for each word.</summary>
public sealed record Phrase(string Text, string Tag = "phrases", string Manifest = "words");

public sealed class PhraseAdapter : IEventAdapter
{
    public string Manifest(object evt) => (evt as Phrase)?.Manifest ?? "";

    public object ToJournal(object evt) => evt is Phrase phrase ? new Tagged(phrase.Text, [phrase.Tag]) : evt;

    public IEventSequence FromJournal(object evt, string manifest) =>
        manifest == "words"
            ? EventSequence.Create([.. ((string)evt).Split(' ', StringSplitOptions.RemoveEmptyEntries)])
            : EventSequence.Single(evt);
}
