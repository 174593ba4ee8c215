package cairn.client;

import cairn.api.v1.SnapshotInfo;
import cairn.shaded.com.google.protobuf.ByteString;

/** A loaded snapshot: its description and its bytes. */
public record Snapshot(SnapshotInfo info, ByteString data) {}
