<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0" xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance"
         xsi:schemaLocation="http://maven.apache.org/POM/4.0.0 https://maven.apache.org/xsd/maven-4.0.0.xsd">
  <modelVersion>4.0.0</modelVersion>
  <parent>
    <groupId>cairn</groupId>
    <artifactId>cairn-parent</artifactId>
    <version>0.4.0</version>
  </parent>

  <artifactId>cairn-pekko_3</artifactId>
  <name>Cairn for Pekko, Scala 3</name>
  <description>The Pekko plugins, compiled against Pekko's artifacts for Scala 3</description>

  <properties>
    <pekko.version>1.4.0</pekko.version>
  </properties>

  <dependencies>
    <dependency>
      <groupId>cairn</groupId>
      <artifactId>cairn-client</artifactId>
      <version>${project.version}</version>
    </dependency>
    <dependency>
      <groupId>org.apache.pekko</groupId>
      <artifactId>pekko-persistence_3</artifactId>
      <version>${pekko.version}</version>
      <scope>provided</scope>
    </dependency>
    <dependency>
      <groupId>org.apache.pekko</groupId>
      <artifactId>pekko-persistence-query_3</artifactId>
      <version>${pekko.version}</version>
      <scope>provided</scope>
    </dependency>
  </dependencies>

  <build>
    <sourceDirectory>../pekko/src/main/java</sourceDirectory>
    <resources>
      <resource>
        <directory>../pekko/src/main/resources</directory>
      </resource>
    </resources>
  </build>
</project>
