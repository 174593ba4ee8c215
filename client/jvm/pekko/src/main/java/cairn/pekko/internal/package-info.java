/** Code that the plugins share. It is not part of the public API and may change in any release. */
package cairn.pekko.internal;
