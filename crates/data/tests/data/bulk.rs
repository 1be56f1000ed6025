//! Commands on many elements leave the same replies and state as in the release that handled one element at a time.
//! Replicas of both may serve together. The digests were recorded by running this file on commit 9c97376.

use keypact_data::{Command, Partition};
use keypact_resp::Value;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// `S`, `Z`, `L` and `H` are keys of each type, `N` is a count, and the words after `@` are lists of arguments.
const TEMPLATES: [&[&str]; 4] = [
    &[
        "sadd S @m",
        "sadd S @m",
        "srem S @m",
        "spop S N",
        "srandmember S N",
        "srandmember S -N",
        "sunionstore S S S S",
        "sinterstore S S S",
        "sdiffstore S S S",
        "sunion S S",
        "sinter S S S",
        "sdiff S S S",
        "sort S alpha store L",
        "hset H @mm",
        "hdel H @m",
        "hrandfield H N withvalues",
        "restore S 0 @dump replace",
        "restore H 0 @dump replace",
    ],
    &[
        "zadd Z @sm",
        "zadd Z gt ch @sm",
        "zadd Z nx @sm",
        "zadd Z xx lt ch @sm",
        "sadd S @m",
        "zrem Z @m",
        "zunionstore Z 3 Z S Z weights 0.1 -3 0",
        "zunionstore Z 2 Z Z aggregate min",
        "zinterstore Z 2 Z Z weights 0 0.3 aggregate max",
        "zinterstore Z 2 S Z",
        "zdiffstore Z 3 Z Z S",
        "zunion 3 Z Z Z weights 0.1 0.7 -1 withscores",
        "zinter 2 Z S weights 0 -1 withscores",
        "zdiff 2 Z Z withscores",
        "zintercard 2 Z Z",
        "zrangestore Z Z 3 N",
        "zremrangebyrank Z 2 N",
        "zremrangebyscore Z (0 N",
        "zpopmax Z N",
        "geoadd Z @geo",
        "geosearchstore Z Z fromlonlat 3 3 byradius N km storedist",
        "restore Z 0 @dump replace",
    ],
    &[
        "rpush L @m",
        "lpush L @m",
        "rpush L @bits",
        "lrem L N 1",
        "lrem L -N 0",
        "sort L alpha store L",
        "restore L 0 @dump replace",
    ],
    &[
        "@xadd",
        "@xadd",
        "xreadgroup group g C count N streams X >",
        "xreadgroup group h C count N noack streams X X > >",
        "xreadgroup group g C count N streams X 0",
        "xautoclaim X g C 2 0 count N",
        "xclaim X g C 2 @ids",
        "xclaim X g C 0 @ids force justid",
        "xack X g @ids",
        "xdel X N",
        "xdel X @ids",
        "xgroup delconsumer X g C",
        "xgroup setid X g N",
        "xpending X g - + N C",
        "xinfo stream X full count 0",
        "restore X 0 @dump replace",
    ],
];

struct Run {
    partition: Partition,
    random: u64,
    digest: u64,
    last_id: usize,
}

impl Run {
    fn draw(&mut self, bound: usize) -> usize {
        self.random = xxh3_64_with_seed(b"", self.random);
        self.random as usize % bound
    }

    fn count(&mut self) -> usize {
        let most = [5, 70, 130, 1200][self.draw(4)];
        1 + most / 2 + self.draw(most / 2)
    }

    fn member(&mut self) -> String {
        match self.draw(1500) {
            0 => "x".repeat(2500),
            number @ ..700 => number.to_string(),
            number => format!("member{number}"),
        }
    }

    fn item(&mut self, list: &str) -> String {
        match list {
            "@m" => self.member(),
            "@mm" => format!("{} {}", self.member(), self.member()),
            "@sm" => format!("{} {}", ["-0", "inf", "-inf", "0.1", "7", "300"][self.draw(6)], self.member()),
            "@geo" => format!("{}.5 {}.25 {}", self.draw(9), self.draw(9), self.member()),
            "@bits" => self.draw(2).to_string(),
            _ => self.draw(self.last_id + 9).to_string(),
        }
    }

    fn execute(&mut self, parts: &[Vec<u8>]) -> Value {
        let command = Command::from_parts(&parts.iter().map(Vec::as_slice).collect::<Vec<_>>())
            .expect("the templates are commands");
        let index = self.partition.applied_index() + 1;
        self.partition.apply(index, index, self.random, &command)
    }

    fn step(&mut self, template: &str) {
        if template == "@xadd" {
            for _ in 0..self.count().min(300) {
                self.last_id += 1;
                self.execute(&words(&format!("xadd X {0} f {0}", self.last_id)));
            }
            return;
        }
        let mut parts: Vec<Vec<u8>> = Vec::new();
        for word in template.split(' ') {
            match word {
                "S" | "Z" | "L" | "H" | "C" => parts.push(format!("{word}{}", self.draw(3)).into()),
                "N" | "-N" => parts.push(word.replace('N', &self.count().to_string()).into()),
                "@dump" => {
                    let payload = self.execute(&[b"dump".to_vec(), parts[1].clone()]);
                    parts.push(payload.as_bytes().unwrap_or_default().to_vec());
                }
                _ if word.starts_with('@') => {
                    (0..self.count()).for_each(|_| parts.extend(words(&self.item(word))))
                }
                _ => parts.push(word.into()),
            }
        }
        let reply = self.execute(&parts);
        let partition = &self.partition;
        let seen = (reply, partition.memory_bytes(), partition.state_hash(), partition.statistics().changes);
        self.digest = xxh3_64_with_seed(format!("{seen:?}").as_bytes(), self.digest);
    }
}

fn words(text: &str) -> Vec<Vec<u8>> {
    text.split(' ').map(Vec::from).collect()
}

fn digests(seeds: u64) -> [u64; 4] {
    TEMPLATES.map(|templates| {
        (0..seeds).fold(0, |digest, random| {
            let mut run = Run { partition: Partition::new([1; 16]), random, digest, last_id: 0 };
            run.step("xgroup create X g 0 mkstream");
            run.step("xgroup create X h 0");
            for _ in 0..120 {
                let template = templates[run.draw(templates.len())];
                run.step(template);
            }
            run.partition.assert_invariants();
            run.digest
        })
    })
}

#[test]
fn random_large_commands_give_the_results_of_the_last_release() {
    let recorded = [
        4_291_832_931_609_970_664,
        15_136_879_205_569_553_918,
        17_676_936_821_582_254_497,
        14_279_069_461_916_397_073,
    ];
    assert_eq!(digests(3), recorded);
}
