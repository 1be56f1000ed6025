# redis-rb through Sentinel. See "writers" in run.
require "redis"

sentinels = ENV.fetch("SENTINEL_PORTS").split(",").map { |port| { host: "127.0.0.1", port: Integer(port) } }
client = Redis.new(url: "redis://mymaster", sentinels: sentinels, password: ENV.fetch("PASSWORD"), timeout: 0.5)
acknowledged = 0
loop do
  client.rpush(ARGV.first, acknowledged)
  acknowledged = Time.now.to_f
  break if client.exists?("stop")
rescue Redis::BaseError => error
  warn error.inspect
ensure
  sleep 0.02
end
puts "PASSED"
