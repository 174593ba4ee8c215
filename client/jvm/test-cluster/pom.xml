<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0" xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance"
         xsi:schemaLocation="http://maven.apache.org/POM/4.0.0 https://maven.apache.org/xsd/maven-4.0.0.xsd">
  <modelVersion>4.0.0</modelVersion>
  <parent>
    <groupId>cairn</groupId>
    <artifactId>cairn-parent</artifactId>
    <version>0.4.0</version>
  </parent>

  <artifactId>cairn-test-cluster</artifactId>
  <name>Cairn test cluster</name>
  <description>A cluster of three local processes, for tests</description>

  <dependencies>
    <dependency>
      <groupId>cairn</groupId>
      <artifactId>cairn-api</artifactId>
      <version>${project.version}</version>
    </dependency>
  </dependencies>
</project>
