# Test::RedisServer writes a redis.conf with `port 0` and a Unix socket, and changes the persistence before it stops the server.
use strict;
use warnings;
use Redis;
use Test::RedisServer;

my $server = Test::RedisServer->new(timeout => 60);
my $redis  = Redis->new($server->connect_info);
die "it is not Keypact" unless $redis->info->{keypact_version};
die "it is not empty"   unless $redis->incr('key') == 1;
$server->stop;
