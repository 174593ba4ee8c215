<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0" xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance"
         xsi:schemaLocation="http://maven.apache.org/POM/4.0.0 https://maven.apache.org/xsd/maven-4.0.0.xsd">
  <modelVersion>4.0.0</modelVersion>
  <parent>
    <groupId>cairn</groupId>
    <artifactId>cairn-parent</artifactId>
    <version>0.4.0</version>
  </parent>

  <artifactId>cairn-akka_2.13</artifactId>
  <name>Cairn for Akka</name>
  <description>The Pekko plugins, translated to Akka 2.6 at build time</description>

  <dependencies>
    <dependency>
      <groupId>cairn</groupId>
      <artifactId>cairn-client</artifactId>
      <version>${project.version}</version>
    </dependency>
    <!-- Provided, because all of an application's Akka modules must have one version. -->
    <dependency>
      <groupId>com.typesafe.akka</groupId>
      <artifactId>akka-persistence_2.13</artifactId>
      <version>${akka.version}</version>
      <scope>provided</scope>
    </dependency>
    <dependency>
      <groupId>com.typesafe.akka</groupId>
      <artifactId>akka-persistence-query_2.13</artifactId>
      <version>${akka.version}</version>
      <scope>provided</scope>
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
    <dependency>
      <groupId>com.typesafe.akka</groupId>
      <artifactId>akka-persistence-tck_2.13</artifactId>
      <version>${akka.version}</version>
      <scope>test</scope>
    </dependency>
    <dependency>
      <groupId>com.typesafe.akka</groupId>
      <artifactId>akka-persistence-typed_2.13</artifactId>
      <version>${akka.version}</version>
      <scope>test</scope>
    </dependency>
    <dependency>
      <groupId>com.typesafe.akka</groupId>
      <artifactId>akka-cluster-sharding-typed_2.13</artifactId>
      <version>${akka.version}</version>
      <scope>test</scope>
    </dependency>
    <dependency>
      <groupId>com.typesafe.akka</groupId>
      <artifactId>akka-actor-testkit-typed_2.13</artifactId>
      <version>${akka.version}</version>
      <scope>test</scope>
    </dependency>
    <dependency>
      <groupId>com.typesafe.akka</groupId>
      <artifactId>akka-stream-testkit_2.13</artifactId>
      <version>${akka.version}</version>
      <scope>test</scope>
    </dependency>
    <dependency>
      <groupId>org.slf4j</groupId>
      <artifactId>slf4j-api</artifactId>
      <version>${slf4j.version}</version>
      <scope>test</scope>
    </dependency>
    <dependency>
      <groupId>org.slf4j</groupId>
      <artifactId>slf4j-simple</artifactId>
      <version>${slf4j.version}</version>
      <scope>test</scope>
    </dependency>
  </dependencies>

  <properties>
    <translated>${project.build.directory}/translated</translated>
  </properties>

  <build>
    <sourceDirectory>${translated}/main/java</sourceDirectory>
    <testSourceDirectory>${translated}/test/java</testSourceDirectory>
    <resources>
      <resource>
        <directory>${translated}/main/resources</directory>
      </resource>
    </resources>
    <testResources>
      <testResource>
        <directory>${translated}/test/resources</directory>
      </testResource>
    </testResources>
    <plugins>
      <plugin>
        <artifactId>maven-antrun-plugin</artifactId>
        <executions>
          <execution>
            <phase>generate-sources</phase>
            <goals>
              <goal>run</goal>
            </goals>
            <configuration>
              <target>
                <delete dir="${translated}"/>
                <copy todir="${translated}" encoding="UTF-8" preservelastmodified="true" includeEmptyDirs="false">
                  <!-- These use Pekko Projection, pekko-persistence-jdbc or an interface that Akka lacks, or measure Pekko. -->
                  <fileset dir="${project.basedir}/../pekko/src" excludes="test/**/projection/**,test/**/jdbc/**,test/**/Features.java,**/WithLastSequenceNumber.java"/>
                  <filtermapper>
                    <replacestring from="pekko" to="akka"/>
                  </filtermapper>
                  <filterchain>
                    <tokenfilter>
                      <filetokenizer/>
                      <replaceregex pattern="(//|#) BEGIN Pekko only.*?END Pekko only" replace="" flags="gs"/>
                      <replacestring from="org.apache.pekko" to="akka"/>
                      <replacestring from="pekko.md" to="PLUGIN_MANUAL"/>
                      <replacestring from="pekko" to="akka"/>
                      <replacestring from="Pekko" to="Akka"/>
                      <replacestring from="PLUGIN_MANUAL" to="pekko.md"/>
                    </tokenfilter>
                  </filterchain>
                </copy>
              </target>
            </configuration>
          </execution>
        </executions>
      </plugin>
    </plugins>
  </build>
</project>
