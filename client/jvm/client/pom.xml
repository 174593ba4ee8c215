<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0" xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance"
         xsi:schemaLocation="http://maven.apache.org/POM/4.0.0 https://maven.apache.org/xsd/maven-4.0.0.xsd">
  <modelVersion>4.0.0</modelVersion>
  <parent>
    <groupId>cairn</groupId>
    <artifactId>cairn-parent</artifactId>
    <version>0.4.0</version>
  </parent>

  <artifactId>cairn-client</artifactId>
  <name>Cairn Java client</name>
  <description>An asynchronous Java client for Cairn</description>

  <dependencies>
    <dependency>
      <groupId>cairn</groupId>
      <artifactId>cairn-api</artifactId>
      <version>${project.version}</version>
    </dependency>
    <dependency>
      <groupId>cairn</groupId>
      <artifactId>cairn-test-cluster</artifactId>
      <version>${project.version}</version>
      <scope>test</scope>
    </dependency>
    <dependency>
      <groupId>org.junit.jupiter</groupId>
      <artifactId>junit-jupiter</artifactId>
      <scope>test</scope>
    </dependency>
  </dependencies>

  <build>
    <plugins>
      <plugin>
        <artifactId>maven-surefire-plugin</artifactId>
        <configuration>
          <argLine>"-Djdk.net.hosts.file=${project.basedir}/src/test/hosts"</argLine>
        </configuration>
      </plugin>
    </plugins>
  </build>
</project>
