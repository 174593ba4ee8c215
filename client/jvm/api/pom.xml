<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0" xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance"
         xsi:schemaLocation="http://maven.apache.org/POM/4.0.0 https://maven.apache.org/xsd/maven-4.0.0.xsd">
  <modelVersion>4.0.0</modelVersion>
  <parent>
    <groupId>cairn</groupId>
    <artifactId>cairn-parent</artifactId>
    <version>0.4.0</version>
  </parent>

  <artifactId>cairn-api</artifactId>
  <name>Cairn API</name>
  <description>Messages and gRPC stubs from Cairn's schema, with their own gRPC, Netty and protobuf in the package cairn.shaded</description>

  <properties>
    <maven.source.skip>true</maven.source.skip>
    <grpc.version>1.86.0</grpc.version>
    <protobuf.version>4.37.1</protobuf.version>
  </properties>

  <!-- All are copied into the jar. They are optional so that neither an application nor another module inherits them. -->
  <dependencies>
    <dependency>
      <groupId>com.google.protobuf</groupId>
      <artifactId>protobuf-java</artifactId>
      <version>${protobuf.version}</version>
      <optional>true</optional>
    </dependency>
    <dependency>
      <groupId>io.grpc</groupId>
      <artifactId>grpc-netty</artifactId>
      <version>${grpc.version}</version>
      <optional>true</optional>
    </dependency>
    <dependency>
      <groupId>io.grpc</groupId>
      <artifactId>grpc-protobuf</artifactId>
      <version>${grpc.version}</version>
      <optional>true</optional>
    </dependency>
    <dependency>
      <groupId>io.grpc</groupId>
      <artifactId>grpc-stub</artifactId>
      <version>${grpc.version}</version>
      <optional>true</optional>
    </dependency>
  </dependencies>

  <build>
    <plugins>
      <plugin>
        <groupId>io.github.ascopes</groupId>
        <artifactId>protobuf-maven-plugin</artifactId>
        <version>5.1.14</version>
        <configuration>
          <sourceDirectories>
            <sourceDirectory>${project.basedir}/../../api/proto</sourceDirectory>
          </sourceDirectories>
          <outputDirectory>${project.build.directory}/generated-sources/proto</outputDirectory>
          <protoc>${protobuf.version}</protoc>
          <plugins>
            <plugin kind="binary-maven">
              <groupId>io.grpc</groupId>
              <artifactId>protoc-gen-grpc-java</artifactId>
              <version>${grpc.version}</version>
            </plugin>
          </plugins>
        </configuration>
        <executions>
          <execution>
            <goals>
              <goal>generate</goal>
            </goals>
          </execution>
        </executions>
      </plugin>
      <plugin>
        <artifactId>maven-compiler-plugin</artifactId>
        <configuration>
          <!-- Generated code is not linted. -->
          <compilerArgs combine.self="override"/>
        </configuration>
      </plugin>
      <!-- The other modules compile against the relocated names, so the jar is built as soon as the classes are. -->
      <plugin>
        <artifactId>maven-jar-plugin</artifactId>
        <executions>
          <execution>
            <id>default-jar</id>
            <phase>compile</phase>
            <configuration>
              <!-- Otherwise a second build would relocate the jar of the first. -->
              <forceCreation>true</forceCreation>
            </configuration>
          </execution>
        </executions>
      </plugin>
      <plugin>
        <artifactId>maven-shade-plugin</artifactId>
        <version>3.6.2</version>
        <executions>
          <execution>
            <phase>compile</phase>
            <goals>
              <goal>shade</goal>
            </goals>
          </execution>
        </executions>
        <configuration>
          <createDependencyReducedPom>false</createDependencyReducedPom>
          <relocations>
            <relocation>
              <pattern>com.google.</pattern>
              <shadedPattern>cairn.shaded.com.google.</shadedPattern>
            </relocation>
            <relocation>
              <pattern>io.grpc.</pattern>
              <shadedPattern>cairn.shaded.io.grpc.</shadedPattern>
            </relocation>
            <relocation>
              <pattern>io.netty.</pattern>
              <shadedPattern>cairn.shaded.io.netty.</shadedPattern>
            </relocation>
            <relocation>
              <pattern>io.perfmark.</pattern>
              <shadedPattern>cairn.shaded.io.perfmark.</shadedPattern>
            </relocation>
            <relocation>
              <pattern>javax.annotation.</pattern>
              <shadedPattern>cairn.shaded.javax.annotation.</shadedPattern>
            </relocation>
            <relocation>
              <pattern>org.jspecify.</pattern>
              <shadedPattern>cairn.shaded.org.jspecify.</shadedPattern>
            </relocation>
          </relocations>
          <artifactSet>
            <excludes>
              <exclude>com.google.android:annotations</exclude>
              <exclude>org.codehaus.mojo:animal-sniffer-annotations</exclude>
            </excludes>
          </artifactSet>
          <filters>
            <filter>
              <artifact>com.google.api.grpc:proto-google-common-protos</artifact>
              <includes>
                <include>com/google/rpc/**</include>
              </includes>
            </filter>
            <filter>
              <artifact>*:*</artifact>
              <includes>
                <include>**/*.class</include>
                <include>META-INF/services/io.grpc.*</include>
                <include>META-INF/CAIRN-*</include>
              </includes>
              <excludes>
                <exclude>**/module-info.class</exclude>
                <exclude>META-INF/versions/**</exclude>
              </excludes>
            </filter>
          </filters>
          <transformers>
            <transformer implementation="org.apache.maven.plugins.shade.resource.ServicesResourceTransformer"/>
            <transformer implementation="org.apache.maven.plugins.shade.resource.ManifestResourceTransformer"/>
          </transformers>
        </configuration>
      </plugin>
      <plugin>
        <!-- The sources jar must show the package names that the classes have. -->
        <artifactId>maven-antrun-plugin</artifactId>
        <executions>
          <execution>
            <phase>package</phase>
            <goals>
              <goal>run</goal>
            </goals>
            <configuration>
              <target>
                <copy todir="${project.build.directory}/relocated-sources" encoding="UTF-8">
                  <fileset dir="${project.build.directory}/generated-sources/proto"/>
                  <filterchain>
                    <replaceregex pattern="\b(com\.google|io\.grpc)\." replace="cairn.shaded.\1." flags="g"/>
                  </filterchain>
                </copy>
                <jar destfile="${project.build.directory}/sources.jar" basedir="${project.build.directory}/relocated-sources"/>
                <attachartifact file="${project.build.directory}/sources.jar" classifier="sources"/>
              </target>
            </configuration>
          </execution>
        </executions>
      </plugin>
      <plugin>
        <artifactId>maven-javadoc-plugin</artifactId>
        <configuration>
          <doclint>none</doclint>
          <!-- The generated sources have the original package names. -->
          <noqualifier>all</noqualifier>
        </configuration>
      </plugin>
    </plugins>
  </build>

  <profiles>
    <profile>
      <!-- The Javadoc of the generated code is large and is not linted. `check` leaves it to its run on older versions of Pekko. -->
      <id>no-api-javadoc</id>
      <properties>
        <maven.javadoc.skip>true</maven.javadoc.skip>
      </properties>
    </profile>
  </profiles>
</project>
