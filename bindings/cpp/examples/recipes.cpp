#include <corering/recipes.hpp>
#include <iostream>

int main() {
    using std::chrono::milliseconds;
    const milliseconds timeout(10000);
    auto db = corering::db::open("recipes-data");
    auto session = db.new_session(), other = db.new_session();

    // Leader election: candidates lead in order of arrival.
    corering::election election(db, session, "cleaner");
    auto leaders = election.observe();
    auto leadership = election.campaign("host 7", timeout);
    db.put("cleaned", "now", corering::guarded_by(leadership)); // a write that only the leader may make
    while (leaders.next(milliseconds(100))) {
        std::cout << "leads: " << (leaders.entries().empty() ? "" : leaders.entries().begin()->second) << "\n";
    }
    election.resign(std::move(leadership));

    // Many readers or one writer.
    corering::read_write_lock catalogue(session, "catalogue");
    {
        auto reading = catalogue.read(timeout);
        reading.upgrade(); // from shared to exclusive
        db.put("catalogue", "new", corering::guarded_by(reading));
    }

    // A barrier, which its holder opens.
    corering::barrier gate("migrated");
    auto closed = gate.close(session);
    std::cout << "passed while closed: " << gate.pass(other, milliseconds(50)) << "\n";
    closed.unlock();
    std::cout << "passed: " << gate.pass(other, timeout) << "\n";

    // A double barrier: the participants enter and leave together.
    const auto work = [&db, timeout](corering::session &participant) {
        corering::double_barrier party(db, participant, "round 1", 2);
        return party.enter(timeout) && party.leave(timeout); // waits for both, each time
    };
    std::thread second([&] { work(other); });
    std::cout << "done together: " << work(session) << "\n";
    second.join();

    // Group membership: a member is removed when its session ends.
    corering::group workers(db, "workers");
    auto members = workers.members();
    const auto member = workers.join(session, "host 7");
    while (members.next(milliseconds(100))) {
        std::cout << members.entries().size() << " here\n";
    }
    workers.leave(member);

    // Service discovery.
    corering::registry services(db);
    services.add(session, "web", "1", "10.0.0.7:8080");
    const auto instances = services.discover("web");
    for (const auto &instance : instances.entries()) {
        std::cout << instance.first << " at " << instance.second << "\n";
    }
    services.withdraw("web", "1");

    // A local copy of the keys under a prefix, updated commit by commit.
    corering::mirror settings(db, "settings/");
    db.put("settings/colour", "red");
    while (settings.next(milliseconds(100))) {
        std::cout << "colour: " << settings.entries().at("settings/colour") << "\n";
    }
}
